//! Reads the packet trace of a client from the REST API.

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpStream;

use serde_json::Value;

use crate::operator::Operator;
use crate::support::TIMEOUT;

pub struct Trace {
    lines: Lines<BufReader<TcpStream>>,
}

impl Trace {
    /// When this returns, all nodes record the client.
    #[track_caller]
    pub fn start(caller: &Operator, client_id: &str) -> Self {
        Self::try_start(caller, client_id).expect("the trace starts")
    }

    /// Returns the status line if the trace is refused.
    #[track_caller]
    pub fn try_start(caller: &Operator, client_id: &str) -> Result<Self, String> {
        let mut stream = TcpStream::connect(caller.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let id: String = client_id.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let token = caller.token.as_ref().unwrap();
        let request = format!("GET /api/client-session/trace?clientId={id}&seconds=120 HTTP/1.0");
        write!(stream, "{request}\r\nAuthorization: Bearer {token}\r\n\r\n").unwrap();
        let mut trace = Self { lines: BufReader::new(stream).lines() };
        let status = trace.lines.next().unwrap().unwrap();
        if !status.contains(" 200 ") {
            return Err(status);
        }
        assert_eq!(trace.entry().unwrap()["type"], "STARTED");
        Ok(trace)
    }

    /// Returns `None` at the end of the stream.
    #[track_caller]
    pub fn entry(&mut self) -> Option<Value> {
        let line =
            self.lines.by_ref().map(Result::unwrap).find(|line| line.starts_with("data:"))?;
        Some(serde_json::from_str(&line["data:".len()..]).unwrap())
    }

    /// The entries up to and including the next one of this type.
    #[track_caller]
    pub fn until(&mut self, kind: &str) -> Vec<Value> {
        let mut entries: Vec<Value> = Vec::new();
        while entries.last().is_none_or(|last| last["type"] != kind) {
            entries.push(self.entry().unwrap_or_else(|| panic!("no {kind} after {entries:?}")));
        }
        entries
    }

    /// The entries up to the next close of a connection, each as a [`line()`].
    #[track_caller]
    pub fn until_closed(&mut self) -> Vec<String> {
        self.until("CLOSED").iter().map(line).collect()
    }
}

/// An entry without its time and its origin. `>` is from the client, and `<` from the broker.
pub fn line(entry: &Value) -> String {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let Some(packet) = entry["packet"].as_str() else {
        return text(&entry[if entry["type"] == "OPENED" { "type" } else { "text" }]);
    };
    let mut line = format!("{} {packet}", if entry["from"] == "CLIENT" { '>' } else { '<' });
    for field in entry["fields"].as_array().into_iter().flatten() {
        line += &format!(" {}={}", text(&field["name"]), text(&field["value"]));
    }
    for name in ["payloadSize", "payload", "error", "bytes"] {
        line.extend(entry.get(name).map(|value| format!(" {name}={}", text(value))));
    }
    line
}

/// Each line must begin with the expected text.
#[track_caller]
pub fn assert_lines(lines: &[String], expected: &[&str]) {
    let matches = lines.iter().zip(expected).all(|(line, expected)| line.starts_with(expected));
    assert!(matches && lines.len() == expected.len(), "{lines:#?}\nexpected {expected:#?}");
}
