//! The commands that log in and out.

use serde_json::json;

use super::arguments::LoginArgs;
use super::client::Client;
use super::error::CtlError;
use super::output::{Output, text};
use super::password::read_password;

pub(crate) fn log_in(
    client: &mut Client,
    args: LoginArgs,
    output: &Output,
) -> Result<(), CtlError> {
    if args.sso {
        log_in_with_browser(client, output)?;
    } else {
        let prompt = format!("Password for {} at {}", args.username, client.url());
        let password = args.password.map_or_else(|| read_password(&prompt), Ok)?;
        client.log_in(&args.username, &password)?;
    }
    output.notice(&format!("logged in to {}", client.url()))
}

/// The user copies the code, so the browser can be on another machine.
fn log_in_with_browser(client: &mut Client, output: &Output) -> Result<(), CtlError> {
    let begun = client.post("/api/auth/oidc/begin", &json!({ "terminal": true }))?;
    output.note(&format!("to log in, open {}", text(&begun["url"])))?;
    let pasted = read_password("Code from the browser")?;
    let Some((state, code)) = pasted.trim().split_once('.') else {
        return Err(CtlError::Other("this is not the whole code that the browser shows".into()));
    };
    client.finish_oidc_login(&json!({ "attempt": begun["attempt"], "state": state, "code": code }))
}

/// Deletes the stored login even if its broker no longer exists.
pub(crate) fn log_out(client: &mut Client, output: &Output) -> Result<(), CtlError> {
    let revoked = client.revoke_stored_login();
    client.delete_stored_login()?;
    match revoked {
        // The broker refuses tokens that are already invalid.
        Ok(()) | Err(CtlError::NotAllowed(_)) => Ok(()),
        Err(error) => {
            output.note(&format!("deleted the login, but its tokens stay valid: {error}"))
        }
    }
}
