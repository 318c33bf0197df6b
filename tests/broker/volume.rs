//! A data folder on the smallest volume that Sluice supports. Mounting it needs root.

use std::process::Command;

use sluice_harness::support::Start;
use tempfile::TempDir;

use crate::backup::succeeds;

pub(crate) struct Volume(TempDir);

impl Volume {
    pub(crate) fn mount() -> Self {
        let folder = TempDir::new().unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=100m", "tmpfs"]).arg(folder.path());
        succeeds(&mount.output().unwrap());
        Self(folder)
    }

    pub(crate) fn add_to(&self, start: Start) -> Start {
        start.env("STORAGE_EMBEDDED_PATH", self.0.path().display())
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(self.0.path()).status());
    }
}
