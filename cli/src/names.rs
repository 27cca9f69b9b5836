//! Which arguments name which kinds of objects, and the names that exist. Shell completion and the
//! "did you mean" hints share both.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;
use swarm_proto::names::task_short_name;
use swarm_proto::v1::{
    GetNotificationsRequest, ListFilesRequest, ListImagesRequest, ListNodesRequest,
    ListServicesRequest, ListTasksRequest, ListVolumesRequest,
};

use crate::auth;
use crate::contexts::{Contexts, DEFAULT};
use crate::daemon::Daemon;
use crate::engine::{ApiRequest, Engine, Target};
use crate::failure::Result;
use crate::stack::NAMESPACE;
use crate::volume::inventory;

/// Timeout for looking up names. They are a convenience, for which the user is waiting.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// A kind of object that has a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A service.
    Service,
    /// A slot of a service, such as "web.1".
    Task,
    /// A stack.
    Stack,
    /// A node.
    Node,
    /// A network of the cluster or of this node.
    Network,
    /// A secret.
    Secret,
    /// A config.
    Config,
    /// A volume on any node.
    ClusterVolume,
    /// A volume on this node.
    Volume,
    /// A container on this node.
    Container,
    /// An image on this node.
    Image,
    /// An image that is stored in the cluster.
    PushedImage,
    /// A host name with a route.
    RoutedHost,
    /// A webhook.
    Webhook,
    /// A context of the user.
    Context,
    /// A user with a client certificate.
    User,
    /// A registry that the user has logged in to.
    Registry,
}

/// Returns the kinds of existing objects that an argument names. `command` is a path such as
/// "service create", and `id` is the argument's clap ID, which is the name of its field.
pub fn kinds(command: &str, id: &str) -> &'static [Kind] {
    use Kind::{
        ClusterVolume, Config, Container, Image, Network, Node, Registry, Secret, Service, Stack,
        Task, User, Volume,
    };
    let (group, verb) = command.split_once(' ').unwrap_or((command, ""));
    match (group, verb, id) {
        // These name new objects, or objects that only Docker or a lost cluster has.
        ("network", "create", "network")
        | ("volume", "create", _)
        | ("secret" | "config" | "cert" | "context", "create", _)
        | ("import", ..) => &[],

        ("exec", _, "container_and_command")
        | ("logs", _, "task")
        | ("cp", _, "source" | "destination")
        | ("attach" | "top" | "stats", _, "container" | "containers") => {
            &[Container, Task, Service]
        }
        ("service", "logs", "service")
        | ("port-forward", _, "service")
        | ("network", "check", "ends") => &[Service, Task],
        ("why", _, "what") => &[Service, Task, Stack, Node, Network, ClusterVolume],
        ("show", _, "name") => &[Service, Task, Node, Network, Secret, Config, ClusterVolume],
        ("inspect", _, "names") => &[Container, Image, Node, Network, Volume, Service],
        ("whatif", _, "image" | "scale") => &[Service],
        ("secret", _, "name" | "files") => &[Secret],
        ("config", _, "name" | "files") => &[Config],
        ("cert", _, "names") => &[User],
        ("certificate" | "route", _, "host_name") => &[Kind::RoutedHost],
        ("notify", _, "names") => &[Kind::Webhook],
        ("volume", "adopt" | "forget" | "move", "volume") => &[ClusterVolume],
        ("volume", "backup" | "restore" | "inspect", "volume" | "volumes")
        | ("backup", _, "volume") => &[Volume, ClusterVolume],
        ("volume", _, "from") => &[Node],

        (.., "service" | "services" | "exclude_service") => &[Service],
        (.., "stack" | "stacks") => &[Stack],
        (.., "node" | "nodes" | "down" | "exclude_node") => &[Node],
        (.., "network" | "networks" | "network_add" | "network_rm") => &[Network],
        (.., "secret" | "secret_add" | "secret_rm") => &[Secret],
        (.., "config" | "config_add" | "config_rm") => &[Config],
        (.., "volume" | "volumes") => &[Volume],
        (.., "container" | "containers" | "volumes_from") => &[Container],
        (.., "image" | "images" | "source_image" | "repository") => &[Image],
        ("image", _, "pushed") => &[Kind::PushedImage],
        (.., "context" | "context_name" | "context_names") => &[Kind::Context],
        (.., "registry") => &[Registry],
        _ => &[],
    }
}

/// Returns the kind that a word selects, as "node" does in `swarm why node h1`.
pub fn selected_by(command: &str, word: &str) -> Option<&'static [Kind]> {
    if !matches!(command, "why" | "show") {
        return None;
    }
    Some(match word {
        "stack" => &[Kind::Stack],
        "service" => &[Kind::Service],
        "task" => &[Kind::Task],
        "node" => &[Kind::Node],
        "network" => &[Kind::Network],
        "secret" => &[Kind::Secret],
        "config" => &[Kind::Config],
        "volume" | "volume_move" => &[Kind::ClusterVolume],
        _ => return None,
    })
}

/// Returns the names of all objects of these kinds. Skips a kind whose lookup fails or is slow, as
/// on a worker, for a user with limits, or without a quorum.
pub async fn existing(kinds: &[Kind], target: &Target) -> BTreeSet<String> {
    let lookups = kinds.iter().map(|kind| async {
        let names = tokio::time::timeout(LOOKUP_TIMEOUT, list(*kind, target)).await;
        names.ok()?.ok()
    });
    let names = join_all(lookups).await.into_iter().flatten().flatten();
    // A shell would print control characters raw, and an escaped name would match no object.
    names
        .filter(|name| !name.is_empty() && !name.contains(swarm_text::is_control))
        .collect()
}

async fn list(kind: Kind, target: &Target) -> Result<Vec<String>> {
    let daemon = async || Daemon::connect(target).await;
    let services = async || {
        daemon()
            .await?
            .services(ListServicesRequest::default())
            .await
    };
    let get = async |request| Engine::of(target).call(request).await;
    let files = ListFilesRequest::default();
    Ok(match kind {
        Kind::Service => map(services().await?, |one| one.name().to_owned()),
        Kind::Stack => map(services().await?, |one| {
            one.labels().get(NAMESPACE).cloned().unwrap_or_default()
        }),
        Kind::RoutedHost => {
            let specs = services().await?.into_iter().filter_map(|one| one.spec);
            let routes = specs
                .filter_map(|spec| spec.routes)
                .flat_map(|all| all.routes);
            routes.map(|route| route.host).collect()
        }
        Kind::Task => {
            let tasks = daemon().await?.tasks(ListTasksRequest::default()).await?;
            map(tasks, |one| task_short_name(&one))
        }
        Kind::Node => {
            let nodes = daemon().await?.nodes(ListNodesRequest::default()).await?;
            map(nodes, |one| one.hostname().to_owned())
        }
        Kind::Secret => map(daemon().await?.secrets(files).await?, |one| {
            one.name().to_owned()
        }),
        Kind::Config => map(daemon().await?.configs(files).await?, |one| {
            one.name().to_owned()
        }),
        Kind::ClusterVolume => {
            let all = inventory::volumes(&daemon().await?, ListVolumesRequest::default()).await?;
            map(all, |one| one.name().to_owned())
        }
        Kind::User => {
            let cluster = daemon().await?.cluster().await?;
            map(cluster.client_certificates, |one| one.name)
        }
        Kind::Network => field(&get(ApiRequest::get(&["networks"])).await?, "Name"),
        Kind::Volume => field(
            &get(ApiRequest::get(&["volumes"])).await?["Volumes"],
            "Name",
        ),
        Kind::Container => {
            let all = get(ApiRequest::get(&["containers", "json"]).flag("all", true)).await?;
            map(field(&all, "Names"), |name| {
                name.trim_start_matches('/').to_owned()
            })
        }
        Kind::Image => {
            let all = get(ApiRequest::get(&["images", "json"])).await?;
            map(field(&all, "RepoTags"), |name| {
                name.strip_suffix(":latest").unwrap_or(&name).to_owned()
            })
        }
        Kind::PushedImage => {
            let all = daemon()
                .await?
                .images()
                .list_images(ListImagesRequest {})
                .await?;
            map(all.into_inner().images, |one| one.short_name().to_owned())
        }
        Kind::Webhook => {
            let mut notifier = daemon().await?.notifier();
            let stored = notifier
                .get_notifications(GetNotificationsRequest {})
                .await?;
            map(stored.into_inner().webhooks, |one| one.name)
        }
        Kind::Context => Contexts::load()?
            .contexts
            .into_keys()
            .chain([DEFAULT.to_owned()])
            .collect(),
        Kind::Registry => auth::registries()?,
    })
}

fn map<T>(objects: Vec<T>, name: impl Fn(T) -> String) -> Vec<String> {
    objects.into_iter().map(name).collect()
}

/// Collects a field, which holds a string or a list of strings, from each object of a JSON array.
fn field(objects: &Value, key: &str) -> Vec<String> {
    let objects = objects.as_array().into_iter().flatten();
    let values = objects.flat_map(|object| match &object[key] {
        Value::Array(values) => values.as_slice(),
        value => std::slice::from_ref(value),
    });
    values
        .filter_map(|value| Some(value.as_str()?.to_owned()))
        .collect()
}
