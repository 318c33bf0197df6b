//! The field `decoded`, which accompanies a payload whose topic has a schema.

use std::sync::Arc;

use serde::Serialize;
use serde_json::value::RawValue;
use sluice_payloads::{Decoded, Payloads};
use sluice_routing::LiveMessage;
use sluice_storage::MessageRef;
use utoipa::ToSchema;

const PREVIEW_CHARS: usize = 200;
/// A response that truncates payloads includes JSON of up to this multiple of their limit.
const JSON_PER_BYTE: usize = 8;

/// A Protobuf or Sparkplug B payload in readable form.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct DecodedPayload {
    /// `Sparkplug B`, or the full name of a Protobuf message.
    message_type: String,
    /// Missing after an error, or if it is too large for a response that truncates payloads.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    json: Option<Box<RawValue>>,
    /// One line for lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    preview: Option<String>,
    /// Why the payload cannot be decoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// What the JSON leaves out.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

impl DecodedPayload {
    /// `shown_bytes` is the response's limit for a payload.
    pub(super) fn new(decoded: Decoded, shown_bytes: usize) -> Self {
        let Decoded { message_type, json, values, note, .. } = decoded;
        let (error, json) = (json.as_ref().err().cloned(), json.ok());
        let preview = values.as_ref().or(json.as_ref()).map(|text| {
            let end = text.char_indices().nth(PREVIEW_CHARS);
            end.map_or_else(|| text.clone(), |(end, _)| format!("{}…", &text[..end]))
        });
        let json = json.filter(|json| json.len() / JSON_PER_BYTE <= shown_bytes);
        let json = json.and_then(|json| RawValue::from_string(json).ok());
        Self { message_type, json, preview, error, note }
    }

    /// The message must have its global topic.
    pub(super) async fn of(
        payloads: &Arc<Payloads>,
        message: &MessageRef,
        shown_bytes: usize,
    ) -> Option<Self> {
        Some(Self::new(payloads.decode(message).await?, shown_bytes))
    }

    pub(super) async fn of_each(
        payloads: &Arc<Payloads>,
        messages: &[MessageRef],
        shown_bytes: usize,
    ) -> Vec<Option<Self>> {
        let mut all = Vec::new();
        while all.len() < messages.len() {
            let decoded = payloads.decode_some(&messages[all.len()..]).await;
            all.extend(decoded.into_iter().map(|it| Some(Self::new(it?, shown_bytes))));
        }
        all
    }

    pub(super) async fn of_live(payloads: &Arc<Payloads>, live: &LiveMessage) -> Option<Self> {
        const SHOWN_BYTES: usize = 16 << 10;
        let view = live.truncated.view();
        if view.payload.len() == live.payload_bytes {
            return Some(Self::new(payloads.decode_live(&live.truncated).await?, SHOWN_BYTES));
        }
        Some(Self::new(payloads.refuse(&view, "the payload is too large for the live view")?, 0))
    }
}
