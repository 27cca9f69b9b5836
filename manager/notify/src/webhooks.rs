//! The loop that observes the cluster, stores the notices and delivers their messages.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use swarm_insight::report::{Code, report};
use swarm_insight::why::View;
use swarm_insight::{Observation, observe};
use swarm_proto::v1::{Cluster, Notice, Webhook};
use tokio::time::{Instant, sleep};

use crate::http::{self, Client, Failure};
use crate::notices::{self, Status};
use crate::problems::{self, Problems};
use crate::quorum::LocalNotices;
use crate::settings::after;
use crate::{Context, message};

/// The longest time until a failed delivery is repeated.
const RETRY_MAX: Duration = Duration::from_secs(30);

pub(crate) async fn follow(context: &Context) {
    let cluster = context.cluster_with(|it| !it.webhooks.is_empty()).await;
    let mut sender = Sender {
        context,
        local: LocalNotices::load(context, &cluster.id),
        retry_at: BTreeMap::new(),
    };
    loop {
        let cluster = context.cluster_with(|it| !it.webhooks.is_empty()).await;
        let began = Instant::now();
        if context.has_quorum().await {
            sender.local.hand_over(context).await;
            if context.leads() {
                sender.lead().await;
            }
        } else {
            sender.report_lost_quorum(&cluster).await;
        }
        let shortest = of(&cluster).iter().map(after).min().unwrap_or_default();
        let pause = (shortest / 12).clamp(Duration::from_secs(1), Duration::from_secs(10));
        // A large cluster takes long to observe, and is observed less often.
        sleep(pause.max(began.elapsed().min(http::TIMEOUT))).await;
    }
}

fn of(cluster: &Cluster) -> &[Webhook] {
    cluster
        .notifications
        .as_ref()
        .map_or(&[], |it| &it.webhooks)
}

struct Sender<'a> {
    context: &'a Context,
    local: LocalNotices,
    /// When to try the webhooks again whose last delivery has failed, by name.
    retry_at: BTreeMap<String, Instant>,
}

/// The result of the deliveries to one webhook.
struct Delivery {
    name: String,
    /// The keys of the accepted messages.
    accepted: Vec<(String, Status)>,
    /// Its cause is empty if no message has failed.
    failure: Failure,
}

impl Sender<'_> {
    /// Returns the current problems, and whether a quorum has confirmed them.
    async fn observe(&self) -> Option<(Problems, bool)> {
        let Context { access, clock, .. } = self.context;
        let Observation { state, facts } = observe(&**access, clock).await.ok()?;
        let now = clock();
        let computed = tokio::task::spawn_blocking(move || {
            let findings = report(&View::new(&state, now), &facts).findings;
            let problems = problems::select(&state, &findings, &facts.hosts, now);
            (problems, facts.outdated.is_empty())
        });
        computed.await.ok()
    }

    async fn lead(&mut self) {
        let context = self.context;
        let Some((problems, true)) = self.observe().await else {
            return;
        };
        let now = (context.clock)();
        let advanced = context.store(|stored| {
            for webhook in &mut stored.webhooks {
                let (problems, after) = (problems.for_webhook(&webhook.name), after(webhook));
                notices::advance(&mut webhook.notices, &problems, after, now);
            }
        });
        if !(context.leads() && advanced.await) {
            return;
        }
        let Some(cluster) = context.consensus.store().state().cluster().cloned() else {
            return;
        };
        let mut deliveries = self.deliver(&cluster, of(&cluster)).await;
        deliveries.retain(|done| {
            let mut webhooks = of(&cluster).iter();
            !done.accepted.is_empty()
                || webhooks.any(|it| it.name == done.name && it.failure != done.failure.cause)
        });
        if !deliveries.is_empty() {
            let recorded = context.store(|stored| record(&mut stored.webhooks, &deliveries));
            recorded.await;
        }
    }

    async fn report_lost_quorum(&mut self, cluster: &Cluster) {
        let Some((problems, false)) = self.observe().await else {
            return;
        };
        let is_quorum = |it: &Notice| it.code == Code::QuorumLost.as_str();
        let Some(mut lost) = problems.all.into_iter().find(is_quorum) else {
            return;
        };
        let (context, state) = (self.context, self.context.consensus.store().state());
        let text = format!(
            "{} (seen from {})",
            lost.text,
            state.hostname_of(&context.own)
        );
        lost.text = problems::bounded(&text, problems::TEXT_MAX);
        let mut webhooks = self.local.advance(cluster, lost, (context.clock)());
        let deliveries = self.deliver(cluster, &webhooks).await;
        record(&mut webhooks, &deliveries);
        self.local.keep(context, webhooks).await;
    }

    /// Sends the due messages, except to the webhooks that have failed recently.
    async fn deliver(&mut self, cluster: &Cluster, webhooks: &[Webhook]) -> Vec<Delivery> {
        self.retry_at.retain(|_, at| *at > Instant::now());
        let (mut ready, mut attempts) = (Vec::new(), Vec::new());
        for webhook in webhooks {
            if !self.retry_at.contains_key(&webhook.name) {
                ready.push(webhook);
                attempts.push(deliver_to(cluster, webhook));
            }
        }
        let deliveries = join_all(attempts).await;
        for (webhook, done) in ready.into_iter().zip(&deliveries) {
            if !done.failure.cause.is_empty() {
                let (name, error) = (done.name.as_str(), done.failure.cause.as_str());
                tracing::warn!(webhook = name, error, "cannot deliver a notification");
                let delay = (after(webhook) / 2).min(RETRY_MAX);
                let at = Instant::now() + delay.max(done.failure.retry_after);
                self.retry_at.insert(done.name.clone(), at);
            }
        }
        deliveries
    }
}

async fn deliver_to(cluster: &Cluster, webhook: &Webhook) -> Delivery {
    let mut accepted = Vec::new();
    let sent = send_due(cluster, webhook, &mut accepted).await;
    Delivery {
        name: webhook.name.clone(),
        accepted,
        failure: sent.err().unwrap_or_default(),
    }
}

/// Sends messages in order, until the receiver fails or has had its share of the round. A refused
/// message holds back only its own resolution.
async fn send_due(
    cluster: &Cluster,
    webhook: &Webhook,
    accepted: &mut Vec<(String, Status)>,
) -> Result<(), Failure> {
    let due = notices::due(&webhook.notices);
    if due.is_empty() {
        return Ok(());
    }
    let client = Client::new(&webhook.url, &webhook.trusted_pem).await?;
    let began = Instant::now();
    let (mut refused, mut result) = (None, Ok(()));
    for (notice, status) in due {
        if refused == Some(&notice.key) {
            continue;
        }
        let body = message::of_notice(cluster, webhook, notice, status);
        match client.post(body).await {
            Ok(()) => accepted.push((notice.key.clone(), status)),
            Err(failure) if failure.may_be_content => {
                (refused, result) = (Some(&notice.key), Err(failure));
            }
            Err(failure) => return Err(failure),
        }
        if began.elapsed() > http::TIMEOUT {
            break;
        }
    }
    result
}

fn record(webhooks: &mut [Webhook], deliveries: &[Delivery]) {
    for webhook in webhooks {
        if let Some(done) = deliveries.iter().find(|done| done.name == webhook.name) {
            webhook.failure.clone_from(&done.failure.cause);
            for (key, status) in &done.accepted {
                notices::accept(&mut webhook.notices, key, *status);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::NoticeStage;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Answers each message with the status that is its key.
    async fn receive(listener: TcpListener) {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut request = Vec::new();
            stream.read_until(b'}', &mut request).await.unwrap();
            let (_, key) = str::from_utf8(&request)
                .unwrap()
                .split_once("swarm-key: ")
                .unwrap();
            let response = format!("HTTP/1.0 {} X\r\nRetry-After: 300\r\n\r\n", &key[..3]);
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_refused_message_holds_back_no_other_problem() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let notices = ["400", "200", "429", "204"].map(|key| Notice {
            key: key.to_owned(),
            stage: NoticeStage::Due.into(),
            ..Notice::default()
        });
        let webhook = Webhook {
            url: format!("http://{}", listener.local_addr().unwrap()),
            notices: notices.into(),
            ..Webhook::default()
        };
        tokio::spawn(receive(listener));
        let done = deliver_to(&Cluster::default(), &webhook).await;
        assert_eq!(done.accepted, [("200".to_owned(), Status::Firing)]);
        assert_eq!(done.failure.retry_after.as_secs(), 300);
        assert!(done.failure.cause.contains("429"), "{}", done.failure.cause);
    }
}
