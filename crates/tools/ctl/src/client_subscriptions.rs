//! `sluice ctl clients subscribe` and `unsubscribe`.

use serde_json::json;

use super::client::Client;
use super::error::CtlError;
use super::output::Output;

const PATH: &str = "/api/subscription/change";

pub(crate) fn subscribe(
    client: &mut Client,
    client_id: &str,
    filter: &str,
    qos: u8,
    output: &Output,
) -> Result<(), CtlError> {
    let subscription = json!({ "topicFilter": filter, "qos": qos });
    client.post(PATH, &json!({ "clientId": client_id, "subscribe": [subscription] }))?;
    output.notice("subscribed")
}

pub(crate) fn unsubscribe(
    client: &mut Client,
    client_id: &str,
    filter: &str,
    output: &Output,
) -> Result<(), CtlError> {
    client.post(PATH, &json!({ "clientId": client_id, "unsubscribe": [filter] }))?;
    output.notice("unsubscribed")
}
