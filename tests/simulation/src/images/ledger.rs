//! Which machines keep each image. It is the ground truth for the managers' records.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use swarm_store::State;

use crate::units::HostId;

/// The number of copies that the manual promises.
const COPIES: usize = 2;

#[derive(Default)]
struct Image {
    /// The machines that have its blobs, and protect them from garbage collection.
    keepers: BTreeSet<HostId>,
    /// Keepers whose copy arrived after they had reported a failure, and has not been reported since.
    /// A push releases these, or all nodes that tried to fetch a lost image would download it.
    unexpected: BTreeSet<HostId>,
    /// The number of copies whose machine was wiped or has left the cluster.
    lost: usize,
    is_acknowledged: bool,
}

/// Statistics of one seed.
#[derive(Clone, Copy, Debug, Default)]
pub struct ImageCounts {
    /// Acknowledged pushes.
    pushes: u64,
    /// Copies that the managers have dropped.
    dropped: u64,
    /// Copies that faults have destroyed.
    lost: u64,
}

thread_local! {
    /// The images by digest.
    static IMAGES: RefCell<BTreeMap<String, Image>> = RefCell::default();
    static COUNTS: RefCell<ImageCounts> = RefCell::default();
}

fn with<T>(digest: &str, f: impl FnOnce(&mut Image) -> T) -> T {
    IMAGES.with_borrow_mut(|images| f(images.entry(digest.to_owned()).or_default()))
}

/// Returns the statistics so far.
pub fn counts() -> ImageCounts {
    COUNTS.with_borrow(|counts| *counts)
}

/// Records a push whose response has named `nodes` nodes with a copy.
pub fn acknowledged(digest: &str, nodes: usize) -> Result<(), String> {
    COUNTS.with_borrow_mut(|counts| counts.pushes += 1);
    with(digest, |image| {
        image.is_acknowledged = true;
        if image.keepers.len() + image.lost >= nodes.min(COPIES) {
            Ok(())
        } else {
            Err(format!(
                "a push named {nodes} nodes, but {:?} keep {digest}",
                image.keepers
            ))
        }
    })
}

/// Whether the managers have this copy in their record, and not as failed.
fn is_expected(host: HostId, digest: &str) -> bool {
    let (Some(state), name) = (crate::check::newest(), format!("h{host}")) else {
        return true;
    };
    let records = state.images().filter(|it| it.digest == digest);
    records.flat_map(|it| &it.copies).any(|(id, copy)| {
        copy.error.is_empty() && state.node(id).is_some_and(|it| it.hostname() == name)
    })
}

/// Records that a machine keeps an image.
pub fn kept(host: HostId, digest: &str) {
    let is_expected = is_expected(host, digest);
    with(digest, |image| {
        let is_new = image.keepers.insert(host);
        if is_expected {
            image.unexpected.remove(&host);
        } else if is_new {
            image.unexpected.insert(host);
        }
    });
}

/// Checks that a machine may delete its copy: two others must exist, unless faults destroyed them.
pub fn dropped(host: HostId, digest: &str) -> Result<(), String> {
    COUNTS.with_borrow_mut(|counts| counts.dropped += 1);
    with(digest, |image| {
        let counted = image.keepers.remove(&host) && !image.unexpected.remove(&host);
        if counted && image.keepers.len() + image.lost < COPIES {
            Err(format!(
                "h{host} drops {digest}, which only {:?} keep",
                image.keepers
            ))
        } else {
            Ok(())
        }
    })
}

/// Records that a fault takes a machine's copy from the cluster.
pub fn lost(host: HostId, digest: &str) {
    COUNTS.with_borrow_mut(|counts| counts.lost += 1);
    with(digest, |image| {
        image.lost += usize::from(image.keepers.remove(&host))
    });
}

/// Whether any machine keeps the image.
pub fn is_kept(digest: &str) -> bool {
    with(digest, |image| !image.keepers.is_empty())
}

/// Describes an image that is not recorded, or not kept by exactly the two recorded nodes.
pub fn unsettled(state: &State) -> Option<String> {
    if state.images().next().is_none() {
        return Some("no image has been pushed".to_owned());
    }
    let forgotten = IMAGES.with_borrow(|images| {
        let mut acknowledged = images.iter().filter(|(_, image)| image.is_acknowledged);
        let found = acknowledged.find(|(digest, _)| state.images().all(|it| it.digest != **digest));
        found.map(|(digest, _)| format!("the acknowledged image {digest} has no record"))
    });
    forgotten.or(state.images().find_map(|record| {
        let nodes = record.holders().filter_map(|id| state.node(id));
        let recorded: BTreeSet<_> = nodes.map(|node| node.hostname().to_owned()).collect();
        let keepers = with(&record.digest, |image| image.keepers.clone());
        let actual: BTreeSet<_> = keepers.iter().map(|host| format!("h{host}")).collect();
        let (name, copies) = (&record.name, &record.copies);
        (recorded != actual || actual.len() != COPIES).then(|| {
            format!("{actual:?} keep {name}, but it is recorded on {recorded:?}: {copies:?}")
        })
    }))
}
