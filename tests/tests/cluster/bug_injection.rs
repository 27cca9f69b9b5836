//! Bug injection is compiled only into simulation builds.

use anyhow::{Result, ensure};
use swarm_tests::bug_injection::{MARK, program_has};

#[test]
fn shipped_binaries_have_no_bug_injection() -> Result<()> {
    for (name, own) in [
        ("swarmd", "swarm.v1.NodeLocal"),
        ("swarm", "swarm.v1.Control"),
    ] {
        ensure!(program_has(name, own)?, "{name} cannot be searched");
        ensure!(!program_has(name, MARK)?, "{name} contains bug injection");
    }
    Ok(())
}
