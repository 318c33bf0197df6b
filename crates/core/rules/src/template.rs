//! Topics with placeholders, such as `devices/${clientid}/$1`.

use std::borrow::Cow;
use std::net::SocketAddr;

use sluice_mqtt::TopicError;

/// The client to which a rule is applied.
#[derive(Clone, Copy, Debug)]
pub struct Client<'a> {
    pub id: &'a str,
    /// Only a name that authentication has verified.
    pub username: Option<&'a str>,
    pub address: Option<SocketAddr>,
}

/// Why a rule yields no topic for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FillError {
    #[error("the rule needs the client's {0}, but there is none")]
    Missing(&'static str),
    /// Such a value would let a client choose the topics of others.
    #[error("the client's {0} contains /, + or #, or starts with $")]
    NotOneLevel(&'static str),
    #[error("the resulting topic {0}")]
    Invalid(#[from] TopicError),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Placeholder {
    ClientId,
    Username,
    Host,
    Port,
}

impl Placeholder {
    pub(crate) fn value<'a>(self, client: &Client<'a>) -> Result<Cow<'a, str>, FillError> {
        let address = client.address;
        let (name, value): (_, Option<Cow<'a, str>>) = match self {
            Self::ClientId => ("ID", Some(client.id.into())),
            Self::Username => ("verified user name", client.username.map(Cow::from)),
            Self::Host => ("address", address.map(|at| at.ip().to_canonical().to_string().into())),
            Self::Port => ("port", address.map(|at| at.port().to_string().into())),
        };
        let value = value.filter(|value| !value.is_empty()).ok_or(FillError::Missing(name))?;
        if value.contains(['/', '+', '#']) || value.starts_with('$') {
            return Err(FillError::NotOneLevel(name));
        }
        Ok(value)
    }
}

#[derive(Debug, PartialEq)]
pub(crate) enum Part {
    Text(String),
    Client(Placeholder),
    /// A group of a regular expression.
    Group(usize),
}

#[derive(Debug, PartialEq)]
pub(crate) struct Template(Vec<Part>);

impl Template {
    /// A `$` is plain text unless a digit or a brace follows it.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut pieces = text.split('$');
        let mut parts = vec![Part::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let digits = piece.bytes().take_while(u8::is_ascii_digit).count();
            let (name, rest) = match piece.strip_prefix('{') {
                Some(open) => open.split_once('}').ok_or("a placeholder has no closing brace")?,
                None if digits > 0 => piece.split_at(digits),
                None => {
                    parts.push(Part::Text(format!("${piece}")));
                    continue;
                }
            };
            parts.extend([placeholder(name)?, Part::Text(rest.to_owned())]);
        }
        Ok(Self(parts))
    }

    pub(crate) fn parts(&self) -> &[Part] {
        &self.0
    }

    pub(crate) fn highest_group(&self) -> Option<usize> {
        let group = |part: &Part| if let Part::Group(group) = part { Some(*group) } else { None };
        self.0.iter().filter_map(group).max()
    }

    /// The text with a letter for each placeholder, which shows whether it can be a valid topic.
    pub(crate) fn sample(&self) -> String {
        self.filled("x", "x")
    }

    /// The text with the same value for each group, and for each detail of the client.
    pub(crate) fn filled(&self, group: &str, client: &str) -> String {
        let texts = self.0.iter().map(|part| match part {
            Part::Text(text) => text.as_str(),
            Part::Client(_) => client,
            Part::Group(_) => group,
        });
        texts.collect()
    }
}

fn placeholder(name: &str) -> Result<Part, String> {
    Ok(match name {
        // The first spelling is EMQX's, and the second is that of topic rules.
        "clientid" | "clientId" => Part::Client(Placeholder::ClientId),
        "username" => Part::Client(Placeholder::Username),
        "host" => Part::Client(Placeholder::Host),
        "port" => Part::Client(Placeholder::Port),
        _ => Part::Group(name.parse().map_err(|_| {
            format!("unknown placeholder ${{{name}}}: expected clientid, username, host or port")
        })?),
    })
}
