//! Runs `sluice verify`, and follows its progress.

use std::io::{BufRead, BufReader, Lines};
use std::process::{Child, ChildStderr, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

pub struct Verify {
    child: Child,
    progress: Lines<BufReader<ChildStderr>>,
    /// The number of sent messages in the latest line.
    sent: u64,
}

impl Verify {
    /// Publishes until [`Self::finish`].
    pub fn start(arguments: &str) -> Self {
        let mut command = Command::new(crate::programs::sluice());
        command.args(["verify", "--json", "--secs", "300"]).args(arguments.split_whitespace());
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let progress = BufReader::new(child.stderr.take().unwrap()).lines();
        Self { child, progress, sent: 0 }
    }

    /// Waits for a line of progress that contains `text`. Returns its number of received messages.
    #[track_caller]
    pub fn await_line(&mut self, text: &str) -> u64 {
        while let Some(Ok(line)) = self.progress.next() {
            eprintln!("{line}");
            if line.contains(text) {
                let number = |index| line.split_whitespace().nth(index).unwrap().parse().unwrap();
                self.sent = number(3);
                return number(5);
            }
        }
        panic!("no line with {text:?}: {}", self.report());
    }

    /// Waits until more messages have arrived than had been sent at the latest line.
    #[track_caller]
    pub fn await_deliveries(&mut self) {
        let sent = self.sent;
        while self.await_line("publishing") <= sent {}
    }

    /// Waits until a subscriber is offline, and messages have arrived since.
    #[track_caller]
    pub fn await_absence(&mut self) {
        self.await_line("kept offline");
        self.await_deliveries();
    }

    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Acts like Ctrl-C.
    pub fn interrupt(&self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
    }

    /// Interrupts the check, and expects a verdict and its exit code.
    #[track_caller]
    pub fn finish(mut self, verdict: &str) -> Value {
        self.interrupt();
        self.progress.by_ref().for_each(|line| eprintln!("{}", line.unwrap()));
        let report = self.report();
        assert_eq!(report["verdict"], verdict, "{report}");
        let code = self.child.wait().unwrap().code().unwrap();
        assert_eq!(["passed", "failed", "inconclusive"][code as usize], verdict);
        let parts = ["ok", "lost", "unknown", "pending"].map(|name| report[name].as_u64().unwrap());
        assert_eq!(report["sent"], parts.iter().sum::<u64>(), "{report}");
        report
    }

    fn report(&mut self) -> Value {
        serde_json::from_reader(self.child.stdout.take().unwrap()).unwrap()
    }
}

impl Drop for Verify {
    fn drop(&mut self) {
        let _result = self.child.kill();
        let _status = self.child.wait();
    }
}
