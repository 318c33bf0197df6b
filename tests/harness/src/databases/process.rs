//! A server's process, with its child processes.

use std::fs;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::TIMEOUT;

pub(super) struct Process {
    child: Child,
    /// Ends the process when this is dropped.
    signal: Signal,
}

impl Process {
    pub(super) fn start(mut command: Command, signal: Signal) -> Self {
        let child = command.spawn();
        let child = child.unwrap_or_else(|_| panic!("{command:?} failed: use `tests/run install`"));
        Self { child, signal }
    }

    pub(super) fn end(mut self, signal: Signal) {
        self.signal = signal;
    }

    pub(super) fn freeze(&self) {
        // A suspended parent starts no further children.
        suspend(self.pid());
        self.children().for_each(suspend);
    }

    pub(super) fn thaw(&self) {
        for pid in self.children().chain([self.pid()]) {
            kill_process(pid, Signal::CONT).ok();
        }
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Each of PostgreSQL's processes has a process group of its own.
    fn children(&self) -> impl Iterator<Item = Pid> {
        let parent = format!("\nPPid:\t{}\n", self.child.id());
        statuses("/proc".into())
            .filter(move |(_, status)| status.contains(&parent))
            .map(|(pid, _)| pid)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.thaw();
        kill_process(self.pid(), self.signal).ok();
        self.child.wait().ok();
    }
}

/// Returns when all threads have stopped.
fn suspend(pid: Pid) {
    kill_process(pid, Signal::STOP).ok();
    let deadline = Instant::now() + TIMEOUT;
    let has_stopped =
        |(_, status): (Pid, String)| status.contains("State:\tT") || status.contains("State:\tZ");
    while !statuses(format!("/proc/{}/task", pid.as_raw_nonzero())).all(has_stopped) {
        assert!(Instant::now() < deadline, "the server ignores SIGSTOP");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn statuses(folder: String) -> impl Iterator<Item = (Pid, String)> {
    fs::read_dir(folder).into_iter().flatten().flatten().filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        Some((pid, fs::read_to_string(entry.path().join("status")).ok()?))
    })
}
