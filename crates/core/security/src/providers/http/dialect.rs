//! The brokers and plugins for which an HTTP service can be written.

use serde::Deserialize;
use sluice_outbound::HttpResponse;

use crate::rules::definition::Object;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialect {
    #[default]
    Sluice,
    Emqx,
    GoAuth(ResponseMode),
}

impl Dialect {
    pub(crate) const CHOICES: [(&str, Self); 5] = [
        ("sluice", Self::Sluice),
        ("emqx", Self::Emqx),
        ("go-auth-status", Self::GoAuth(ResponseMode::Status)),
        ("go-auth-text", Self::GoAuth(ResponseMode::Text)),
        ("go-auth-json", Self::GoAuth(ResponseMode::Json)),
    ];
}

/// The option `http_response_mode` of mosquitto-go-auth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseMode {
    Status,
    Text,
    Json,
}

/// Go ignores the case of a field's name.
#[derive(Deserialize)]
struct JsonBody {
    #[serde(alias = "Ok", alias = "OK")]
    ok: Option<bool>,
}

impl ResponseMode {
    pub(crate) fn accepts(self, response: &HttpResponse) -> Result<bool, String> {
        if !(200..300).contains(&response.status) {
            return Ok(false);
        }
        match self {
            Self::Status => Ok(true),
            Self::Text => Ok(response.body == "ok"),
            Self::Json => serde_json::from_slice::<Object<JsonBody>>(&response.body)
                .map(|Object(body)| body.ok == Some(true))
                .map_err(|_| "the response is not a JSON object with a Boolean ok".into()),
        }
    }
}
