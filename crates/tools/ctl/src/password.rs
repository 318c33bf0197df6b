//! Reads passwords from the terminal with echo disabled, or from a pipe.

use std::io::{self, BufRead, IsTerminal, Write};

use rustix::process::{Signal, kill_current_process_group};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use super::error::CtlError;

/// Reads one line from standard input. The prompt is shown only on a terminal.
pub(crate) fn read_password(prompt: &str) -> Result<String, CtlError> {
    let mut line = String::new();
    if io::stdin().is_terminal() {
        line = read_hidden(prompt)?;
    } else {
        io::stdin().read_line(&mut line)?;
    }
    // An empty password still has a line break, so an empty `line` means end of file.
    if line.is_empty() {
        return Err(CtlError::Other("no password was entered".into()));
    }
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Reads a line with terminal echo disabled.
///
/// If Ctrl-C killed the process immediately, echo would stay disabled. Instead, Ctrl-C only ends
/// the line, and SIGINT is raised after the terminal has been restored.
fn read_hidden(prompt: &str) -> io::Result<String> {
    let stdin = io::stdin();
    let original = tcgetattr(&stdin)?;
    let ctrl_c = original.special_codes[SpecialCodeIndex::VINTR];
    let mut hidden = original.clone();
    hidden.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    // VEOL is an additional character that ends a line.
    hidden.special_codes[SpecialCodeIndex::VEOL] = ctrl_c;
    tcsetattr(&stdin, OptionalActions::Flush, &hidden)?;
    let line = prompt_and_read(prompt);
    tcsetattr(&stdin, OptionalActions::Now, &original)?;
    writeln!(io::stderr())?;
    let line = line?;
    if line.last() == Some(&ctrl_c) {
        kill_current_process_group(Signal::INT)?;
        return Err(io::ErrorKind::Interrupted.into());
    }
    String::from_utf8(line).map_err(io::Error::other)
}

/// Reads from the terminal once, which returns one line. `read_line` would wait for more input if
/// the line ends with Ctrl-C.
fn prompt_and_read(prompt: &str) -> io::Result<Vec<u8>> {
    write!(io::stderr(), "{prompt}: ")?;
    let mut stdin = io::stdin().lock();
    let line = stdin.fill_buf()?.to_vec();
    stdin.consume(line.len());
    Ok(line)
}
