//! The brokers and plugins for which an HTTP service can be written.

use serde::Deserialize;
use sluice_outbound::{HttpResponse, Redirects};

use crate::rules::definition::Object;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialect {
    #[default]
    Sluice,
    /// Like [`Self::Sluice`], but an empty response accepts the client.
    Tbmq,
    Emqx,
    GoAuth(ResponseMode),
}

impl Dialect {
    /// The [native](Self::is_native) ones come first.
    pub(crate) const CHOICES: [(&str, Self); 6] = [
        ("sluice", Self::Sluice),
        ("tbmq", Self::Tbmq),
        ("emqx", Self::Emqx),
        ("go-auth-status", Self::GoAuth(ResponseMode::Status)),
        ("go-auth-text", Self::GoAuth(ResponseMode::Text)),
        ("go-auth-json", Self::GoAuth(ResponseMode::Json)),
    ];

    /// Whether responses contain rules in Sluice's own format.
    pub(crate) fn is_native(self) -> bool {
        matches!(self, Self::Sluice | Self::Tbmq)
    }

    /// Only go-auth follows redirects. The body can contain a password.
    pub(crate) fn redirects(self) -> Redirects {
        match self {
            Self::GoAuth(_) => Redirects::SameOrigin,
            Self::Sluice | Self::Tbmq | Self::Emqx => Redirects::Never,
        }
    }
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
    /// Fails if the response is not a decision. Services deny with any of the statuses 4xx.
    pub(crate) fn accepts(self, response: &HttpResponse) -> Result<bool, String> {
        match response.status {
            200..300 => {}
            400..500 => return Ok(false),
            status => return Err(format!("the service responded with status {status}")),
        }
        // A proxy's page for maintenance or for a login. `Content-Type` does not tell, because
        // frameworks such as Flask call every text HTML.
        let body = response.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&response.body);
        if body.trim_ascii_start().starts_with(b"<") {
            return Err("the response is a web page".into());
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
