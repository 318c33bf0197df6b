//! What is left out allows nothing, what is taken away is gone, and no client locks another out.

mod certificates;
mod client_ids;
mod left_out;
mod random_changes;
mod taken_away;

use std::path::PathBuf;

use serde_json::{Value, json};
use sluice_harness::operator::Operator;
use sluice_harness::support::Start;
use tempfile::TempDir;

use crate::access_mistakes::CREDENTIALS;

fn allow(filter: &str) -> Value {
    json!({ "rules": [{ "action": "allow", "filter": filter }] })
}

fn delete(operator: &Operator, id: &str) {
    operator.delete(&format!("{CREDENTIALS}/{id}")).ok();
}

fn warns_of_deleted_password(access_check: &Value) -> bool {
    access_check["explanation"].as_str().unwrap().contains("password of a deleted credential")
}

fn reload(operator: &Operator) {
    operator.post("/api/reload", &json!({})).ok();
}

struct CredentialsFile(TempDir);

impl CredentialsFile {
    fn new(entries: &[Value]) -> Self {
        let file = Self(TempDir::new().unwrap());
        file.write(entries);
        file
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("credentials.yml")
    }

    fn write(&self, entries: &[Value]) {
        std::fs::write(self.path(), json!({ "credentials": entries }).to_string()).unwrap();
    }

    fn add_to(&self, start: Start) -> Start {
        start.env("SECURITY_CREDENTIALS_FILE", self.path().display())
    }
}
