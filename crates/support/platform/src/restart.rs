//! Runs this program again, in the same process.
#![expect(unsafe_code, reason = "the files belong to C libraries")]

use std::convert::Infallible;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs, io};

/// The only variable that [`restart`] adds to the environment.
const RESTARTED: &str = "SLUICE_RESTARTED_ITSELF";

/// Whether [`restart`] has started this run.
pub fn has_restarted() -> bool {
    env::var_os(RESTARTED).is_some()
}

/// Replaces the process with a new run that has the same ID, arguments and environment. Nothing is
/// dropped, as in a crash.
pub fn restart() -> io::Result<Infallible> {
    let program = env::current_exe()?;
    // Linux adds this after an upgrade has replaced the file.
    let replaced = program.to_str().and_then(|path| path.strip_suffix(" (deleted)"));
    let mut command = Command::new(replaced.map_or(program.clone(), PathBuf::from));
    let mut arguments = env::args_os();
    command.arg0(arguments.next().unwrap_or_default()).args(arguments).env(RESTARTED, "1");
    // The new run would inherit librdkafka's pipes.
    for entry in fs::read_dir("/dev/fd").into_iter().flatten().flatten() {
        if let Some(number @ 3..) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
            // SAFETY: The call only sets a flag, and fails if the file was closed meanwhile.
            unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
    }
    Err(command.exec())
}
