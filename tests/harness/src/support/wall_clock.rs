//! Shifts the wall clock of a broker process, with a small C library in `LD_PRELOAD`.

use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use super::Start;

/// Overrides `clock_gettime` to shift the wall clock by the number of seconds in the file that
/// `CLOCK_OFFSET` names.
const CLOCK_GETTIME: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    int file = clock == CLOCK_REALTIME ? open(getenv("CLOCK_OFFSET"), O_RDONLY) : -1;
    if (file >= 0) {
        char text[32] = {0};
        if (read(file, text, sizeof text - 1) > 0) now->tv_sec += atol(text);
        close(file);
    }
    return result;
}
"#;

/// The wall clock of a broker.
pub struct WallClock {
    folder: TempDir,
}

impl WallClock {
    pub fn new() -> Self {
        let clock = Self { folder: TempDir::new().unwrap() };
        std::fs::write(clock.file("clock.c"), CLOCK_GETTIME).unwrap();
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", "-o"])
            .args([clock.file("clock.so"), clock.file("clock.c")]);
        assert!(compiler.status().unwrap().success());
        clock.set(0);
        clock
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Sets the clock this many seconds ahead of the real time.
    pub fn set(&self, offset_s: i64) {
        std::fs::write(self.file("offset"), offset_s.to_string()).unwrap();
    }

    /// Returns the default options for a broker that uses this clock.
    pub fn start(&self) -> Start {
        self.add_to(Start::new())
    }

    /// Makes the broker use this clock.
    pub fn add_to(&self, start: Start) -> Start {
        start
            .env("LD_PRELOAD", self.file("clock.so").display())
            .env("CLOCK_OFFSET", self.file("offset").display())
            .allow_log("the wall clock has jumped")
    }
}
