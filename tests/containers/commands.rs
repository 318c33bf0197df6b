//! Runs commands as an operator does, and extracts them from the documentation.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Runs a Bash script in the repository, and returns its standard output. The first command that
/// fails ends the test.
pub(crate) fn run(script: &str) -> String {
    let (succeeded, output) = attempt(script);
    assert!(succeeded, "{script}\n{output}");
    output
}

/// Returns whether the script succeeded, and its output. After a failure, this includes standard
/// error.
pub(crate) fn attempt(script: &str) -> (bool, String) {
    let mut bash = Command::new("bash");
    bash.args(["-euo", "pipefail", "-c", script]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = bash.output().unwrap();
    let succeeded = output.status.success();
    let text = if succeeded { output.stdout } else { [output.stdout, output.stderr].concat() };
    (succeeded, String::from_utf8_lossy(&text).into_owned())
}

/// Repeats a script until it succeeds.
pub(crate) fn run_until_it_succeeds(script: &str, timeout: Duration) -> String {
    let start = Instant::now();
    loop {
        let (succeeded, output) = attempt(script);
        if succeeded {
            return output;
        }
        assert!(start.elapsed() < timeout, "after {} s: {script}\n{output}", timeout.as_secs());
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Runs a command in a terminal, and types the answers at its prompts.
pub(crate) fn run_in_terminal(command: &str, answers: &[&str]) {
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", command, "/dev/null"]);
    script.current_dir(env!("CARGO_MANIFEST_DIR")).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = script.spawn().unwrap();
    let (mut keys, mut screen) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
    let (mut shown, mut byte) = (Vec::new(), [0]);
    for answer in answers {
        shown.push(b'\n');
        while !shown.ends_with(b": ") && screen.read_exact(&mut byte).is_ok() {
            shown.extend(byte);
        }
        let _may_have_failed = writeln!(keys, "{answer}");
    }
    screen.read_to_end(&mut shown).unwrap();
    assert!(child.wait().unwrap().success(), "{command}\n{}", String::from_utf8_lossy(&shown));
}

/// The commands of the first code block after `heading` in a Markdown file. A command begins with
/// `$ `, and its continuation lines are indented. Other lines are output.
pub(crate) fn documented_commands(file: &str, heading: &str) -> Vec<String> {
    let path = format!("{}/{file}", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).unwrap();
    let (_, rest) = text.split_once(heading).expect(heading);
    let block = rest.split("```").nth(1).unwrap().trim_start_matches("text\n");
    let mut commands: Vec<String> = Vec::new();
    for line in block.lines() {
        if let Some(command) = line.strip_prefix("$ ") {
            commands.push(command.to_owned());
        } else if line.starts_with("    ") {
            let command = commands.last_mut().unwrap();
            command.push('\n');
            command.push_str(line);
        }
    }
    assert!(!commands.is_empty(), "{file} has no command after {heading:?}");
    commands
}
