//! `sluice ctl reload`.

use serde_json::json;

use super::client::Client;
use super::error::CtlError;
use super::output::{Output, text};

pub(crate) fn reload(client: &mut Client, output: &Output) -> Result<(), CtlError> {
    let report = client.post("/api/reload", &json!({}))?;
    output.value(&report, |output| {
        output.line("reloaded")?;
        let lists =
            [("applied", "applied"), ("needsRestart", "needs a restart"), ("notes", "note")];
        for (list, label) in lists {
            for key in report[list].as_array().into_iter().flatten() {
                output.line(&format!("{label}: {}", text(key)))?;
            }
        }
        Ok(())
    })
}
