//! What a service keeps of its image when the image's name cannot be resolved.

use crate::image::ImageRef;
use crate::v1::ServiceSpec;

/// Whether `deployed` is the image `name` with a digest, while `name` has none.
fn pins(deployed: &str, name: &str) -> bool {
    let (Ok(deployed), Ok(name)) = (ImageRef::parse(deployed), ImageRef::parse(name)) else {
        return false;
    };
    deployed.digest().is_some()
        && name.digest().is_none()
        && deployed.unpinned().map(|it| it.whole()) == Some(name.whole())
}

impl ServiceSpec {
    /// Takes the digest and the platforms of `deployed` if this spec names the same image. Call it
    /// after the look-up of that name has failed: the bare tag could mean an older image on a node.
    ///
    /// Returns the warning for the user if it has done so.
    pub fn keep_deployed_image(&mut self, deployed: &Self) -> Option<String> {
        let (name, known) = (&self.container()?.image, &deployed.container()?.image);
        if !pins(known, name) {
            return None;
        }
        let warning = format!(
            "image {name} could not be resolved in its registry, so service {} keeps the deployed image {known}",
            deployed.name()
        );
        let task = self.task.get_or_insert_default();
        known.clone_into(&mut task.container.get_or_insert_default().image);
        if let Some(placement) = &deployed.task.as_ref()?.placement {
            let own = task.placement.get_or_insert_default();
            own.platforms.clone_from(&placement.platforms);
        }
        Some(warning)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::Platform;

    fn spec(image: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        let task = spec.task.get_or_insert_default();
        task.container.get_or_insert_default().image = image.replace('#', &"a".repeat(64));
        spec
    }

    #[test]
    fn only_the_same_name_keeps_the_deployed_digest_and_platforms() {
        for (deployed, named, is_kept) in [
            ("shop:stable@sha256:#", "shop:stable", true),
            ("shop:latest@sha256:#", "shop", true),
            ("shop:latest@sha256:#", "docker.io/library/shop", true),
            ("host:5000/shop:1@sha256:#", "host:5000/shop:1", true),
            ("shop:1@sha256:#", "shop:2", false),
            ("shop:1@sha256:#", "other/shop:1", false),
            ("shop@sha256:#", "shop", false),
            ("shop:1", "shop:1", false),
            ("shop:1@sha256:#", "shop:1@sha256:#", false),
        ] {
            let mut old = spec(deployed);
            let placement = old.task.as_mut().unwrap().placement.get_or_insert_default();
            placement.platforms = vec![Platform::default()];
            let mut new = spec(named);
            assert_eq!(new.keep_deployed_image(&old).is_some(), is_kept, "{named}");
            assert_eq!(new, if is_kept { old } else { spec(named) });
        }
    }
}
