//! Keeps `/etc/resolv.conf` on the host network and the default bridge in step with the host's.
//!
//! Containers there query the host's DNS servers directly. A bind mount of the host's file would not show a
//! file that a rename has replaced, nor the container's own DNS settings.

use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use swarm_network::dns::resolvconf::ResolvConf;
use swarm_sys::owner::Owner;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::etc_files::resolv_conf;
use crate::host_files::{HostFiles, RESOLV_CONF};
use crate::sandbox::{Mode, direct_dns_servers, mode, only_on_default_bridge, spec};
use crate::shared::Shared;
use crate::view::ContainerView;

/// How long changes are collected before a pass, so that a burst of them causes only one.
const DEBOUNCE: Duration = Duration::from_millis(500);
/// Interval between passes while the file is missing or cannot be watched.
const UNWATCHED_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of symbolic links that are followed.
const LINKS_MAX: usize = 8;

/// Updates the files whenever the host's changes. Also does so after a container has started, which
/// may have been created before a change.
pub(crate) async fn follow(shared: Arc<Shared>) {
    let mut known = None;
    if containers(&shared).is_empty() {
        known = Some(HostFiles::read().await.resolver);
        shared.host_resolver_used.notified().await;
    }
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok();
    loop {
        tokio::time::sleep(DEBOUNCE).await;
        let watched = watch(inotify.as_ref(), Path::new(RESOLV_CONF));
        update(&shared, &mut known).await;
        let changed = async {
            if watched.await.is_err() {
                tokio::time::sleep(UNWATCHED_INTERVAL).await;
            }
        };
        tokio::select! {
            () = shared.host_resolver_used.notified() => {}
            () = changed => {}
        }
    }
}

/// Returns the running containers that follow the host, each with the one whose network it uses.
fn containers(shared: &Shared) -> Vec<(ContainerView, ContainerView)> {
    let running = shared
        .registry
        .all()
        .into_iter()
        .filter(ContainerView::is_running);
    let following = running.filter_map(|view| {
        let of = match mode(view.container.networking.as_ref()) {
            Mode::Of(other) => shared.registry.find(&other).ok()?,
            Mode::Host | Mode::Own => view.clone(),
        };
        // A task on a bridge uses the embedded DNS server.
        let is_bridged =
            !matches!(of.owner, Owner::Task(_)) && only_on_default_bridge(&of.container);
        (is_bridged || is_on_host_network(&of)).then_some((view, of))
    });
    following.collect()
}

fn is_on_host_network(view: &ContainerView) -> bool {
    mode(view.container.networking.as_ref()) == Mode::Host
}

/// Makes one pass. `known` has the host's settings at the previous one.
async fn update(shared: &Shared, known: &mut Option<ResolvConf>) {
    // The containers keep their servers while the file is being replaced.
    if !Path::new(RESOLV_CONF).exists() {
        return;
    }
    let host = HostFiles::read().await;
    let has_changed = known.as_ref() != Some(&host.resolver);
    *known = Some(host.resolver.clone());
    for (view, of) in containers(shared) {
        let text = if is_on_host_network(&of) {
            let Ok(files) = host.of(&spec(&view.container)) else {
                continue;
            };
            files.resolv_conf
        } else if has_changed {
            let spec = spec(&of.container);
            resolv_conf(
                &spec,
                &host.resolver,
                &direct_dns_servers(&spec, &host.resolver),
            )
        } else {
            // `network connect` writes the file too, often just after a start.
            continue;
        };
        let updated = shared.runtime.update_dns_files(&view.owner, None, text);
        if let Err(error) = updated.await {
            tracing::warn!(container = %view.container.name, %error, "cannot update resolv.conf");
        }
    }
}

/// Starts to watch a file and the symbolic links that lead to it. Returns a future that waits for
/// a change, and fails if the file is missing or cannot be watched.
fn watch<'a>(
    inotify: Option<&'a Inotify>,
    path: &Path,
) -> impl Future<Output = io::Result<()>> + use<'a> {
    // Replacing or removing a file changes its link count, which is an attribute.
    let flags = AddWatchFlags::IN_MODIFY
        | AddWatchFlags::IN_ATTRIB
        | AddWatchFlags::IN_MOVE_SELF
        | AddWatchFlags::IN_DELETE_SELF
        | AddWatchFlags::IN_DONT_FOLLOW;
    let target = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
    let mut chain = std::iter::successors(Some(path.to_owned()), target).take(LINKS_MAX);
    let inotify = inotify.filter(|it| chain.all(|path| it.add_watch(&path, flags).is_ok()));
    async move { next_events(inotify.ok_or(io::ErrorKind::NotFound)?).await }
}

async fn next_events(inotify: &Inotify) -> io::Result<()> {
    // SAFETY: the descriptor is borrowed, so it stays open for as long as it is registered.
    let readable = unsafe { AsyncFd::register_with_interest(inotify.as_fd(), Interest::READABLE) }?;
    let events = readable.async_io(Interest::READABLE, |_| Ok(inotify.read_events()?));
    events.await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn a_write_and_the_replacement_of_the_file_or_its_link_are_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let [link, file, new] = ["link", "file", "new"].map(|name| dir.path().join(name));
        fs::write(&file, "a").unwrap();
        std::os::unix::fs::symlink("file", &link).unwrap();
        for (written, replaced) in [(&file, &file), (&new, &file), (&new, &link)] {
            let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).unwrap();
            let changed = watch(Some(&inotify), &link);
            fs::write(written, "b").unwrap();
            fs::rename(written, replaced).unwrap();
            changed.await.unwrap();
        }
    }
}
