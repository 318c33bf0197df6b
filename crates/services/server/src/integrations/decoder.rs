//! Gives the function `decode` of expressions the operator's schemas.

use std::fmt;
use std::sync::Arc;

use sluice_integrations::Decoder;
use sluice_payloads::Payloads;

struct SchemaDecoder(Arc<Payloads>);

pub(super) fn decoder(payloads: &Arc<Payloads>) -> Arc<dyn Decoder> {
    Arc::new(SchemaDecoder(Arc::clone(payloads)))
}

impl Decoder for SchemaDecoder {
    fn decode(&self, message_type: &str, bytes: &[u8]) -> Result<String, String> {
        self.0.decode_as(message_type, bytes)
    }

    fn json_name(&self, message_type: &str, path: &[Option<String>]) -> Option<String> {
        self.0.fields_of(message_type).ok()??.json_name(path).ok()?
    }
}

impl fmt::Debug for SchemaDecoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SchemaDecoder")
    }
}
