//! Chooses the payload for a webhook, and words those of chat services. Pure.

use reqwest::Url;
use serde_json::{Value, json};
use swarm_proto::v1::{Webhook, WebhookPayload};

/// Maximum length of a message in Discord, in UTF-16 units.
const DISCORD_MAX: usize = 2000;
/// Discord's flag that suppresses the previews of links.
const SUPPRESS_EMBEDS: u32 = 1 << 2;

/// A service that refuses the payloads of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Chat {
    Slack,
    Google,
    Discord,
}

impl Chat {
    /// Returns the service whose payload the webhook gets. At their own hosts, Google Chat and Discord
    /// accept no other. Behind another name, their paths identify them if the payload is for a chat.
    pub fn of(webhook: &Webhook) -> Option<Self> {
        let url = Url::parse(&webhook.url).ok()?;
        let host = url.host_str()?;
        let is_at = |domain: &str| format!(".{host}").ends_with(&format!(".{domain}"));
        let is_chat = webhook.payload() == WebhookPayload::Slack
            || ["chat.googleapis.com", "discord.com", "discordapp.com"]
                .into_iter()
                .any(is_at);
        let path = Vec::from_iter(url.path_segments()?.filter(|it| !it.is_empty()));
        is_chat.then(|| match path[..] {
            ["v1", "spaces", _, "messages"] => Self::Google,
            ["api", "webhooks", id, _] | ["api", _, "webhooks", id, _]
                if id.parse::<u64>().is_ok() =>
            {
                Self::Discord
            }
            _ => Self::Slack,
        })
    }

    /// Returns the message, in which `text` mentions nobody and hides no link.
    pub fn message(self, text: &str) -> Value {
        // A zero-width space breaks `@name` and `[text](url)`, also in Mattermost, which takes Slack's payload.
        let text = text.replace('@', "@\u{200b}").replace("](", "]\u{200b}(");
        match self {
            Self::Slack => json!({
                "text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
                "mrkdwn": false,
                "parse": "none",
                "unfurl_links": false,
                "unfurl_media": false,
            }),
            Self::Google => json!({ "text": text.replace('<', "<\u{200b}") }),
            Self::Discord => {
                let mut length = 0;
                let fits = |it: &char| {
                    length += it.len_utf16();
                    length <= DISCORD_MAX
                };
                json!({
                    "content": String::from_iter(text.chars().take_while(fits)),
                    "allowed_mentions": {"parse": []},
                    "flags": SUPPRESS_EMBEDS,
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_identifies_the_services_that_take_only_their_own_payload() {
        use WebhookPayload::{Json, Slack, Text};
        for (url, payload, expected) in [
            (
                "chat.googleapis.com/v1/spaces/A/messages?key=k",
                Json,
                Some(Chat::Google),
            ),
            ("discord.com/api/webhooks/12/t", Text, Some(Chat::Discord)),
            (
                "ptb.discord.com/api/v10/webhooks/12/t?thread_id=1",
                Json,
                Some(Chat::Discord),
            ),
            (
                "discord.com/api/webhooks/12/t/slack",
                Json,
                Some(Chat::Slack),
            ),
            (
                "relay.example/v1/spaces/A/messages",
                Slack,
                Some(Chat::Google),
            ),
            ("hooks.slack.com/services/a/b/c", Slack, Some(Chat::Slack)),
            ("mydiscord.com/api/webhooks/12/t", Json, None),
        ] {
            let webhook = Webhook {
                url: format!("https://{url}"),
                payload: payload.into(),
                ..Webhook::default()
            };
            assert_eq!(Chat::of(&webhook), expected, "{url}");
        }
    }

    #[test]
    fn each_service_gets_only_what_it_accepts() {
        let google = Chat::Google.message("<users/all>");
        assert_eq!(google, json!({"text": "<\u{200b}users/all>"}));
        let discord = Chat::Discord.message(&"𝄞".repeat(1500));
        assert_eq!(discord["content"], "𝄞".repeat(1000));
    }
}
