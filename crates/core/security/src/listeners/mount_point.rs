//! The prefix that a listener puts before the topics of its clients.

use sluice_mqtt::mount::Mount;
use sluice_tenants::Tenants;

use crate::template::PlaceholderTemplate;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MountPoint {
    Fixed(Mount),
    PerClient { template: PlaceholderTemplate, varies_in_first_level: bool },
}

impl MountPoint {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let template = PlaceholderTemplate::parse(text, &["username", "clientid"])?;
        // Otherwise, the user `al` could reach the topics of `alice`.
        let ends_level =
            |rest: &str| rest.split_once('}').is_some_and(|(_, it)| it.starts_with('/'));
        if !text.split("${").skip(1).all(ends_level) {
            return Err("each placeholder must be followed by /".into());
        }
        let example = prefix(&template.fill(|_| Ok("x".into()))?)?;
        if !template.has_placeholders() {
            return Ok(Self::Fixed(example));
        }
        Ok(Self::PerClient { template, varies_in_first_level: text.find("${") < text.find('/') })
    }

    /// A global topic or filter without this prefix, for whichever client.
    pub(crate) fn strip<'a>(&self, global: &'a str) -> Option<&'a str> {
        let pattern = match self {
            Self::Fixed(mount) => mount.topic_prefix().to_owned(),
            Self::PerClient { template, .. } => template.fill(|_| Ok("+".into())).ok()?,
        };
        let own = pattern.split_inclusive('/').try_fold(global, |rest, part| {
            let Some(wanted) = part.strip_suffix('/') else { return rest.strip_prefix(part) };
            let (level, rest) = rest.split_once('/')?;
            let fits = wanted.strip_suffix('+').map_or(level == wanted, |it| level.starts_with(it));
            (fits || level == "+").then_some(rest)
        });
        own.filter(|own| !own.is_empty() && !global.starts_with('$'))
    }

    pub(crate) fn for_client(
        &self,
        client_id: &str,
        username: Option<&str>,
        tenants: &Tenants,
    ) -> Result<Mount, String> {
        let (template, varies_in_first_level) = match self {
            Self::Fixed(mount) => return Ok(mount.clone()),
            Self::PerClient { template, varies_in_first_level } => {
                (template, *varies_in_first_level)
            }
        };
        let text = template.fill(|name| {
            let value = if name == "username" { username } else { Some(client_id) };
            let level = value.filter(|value| !value.is_empty() && !value.contains('/'));
            level
                .map(str::to_owned)
                .ok_or_else(|| format!("the mount point needs a {name} without /"))
        })?;
        if varies_in_first_level && tenants.of_topic(&format!("{text}x")).is_some() {
            return Err("the client's mount point belongs to a tenant".into());
        }
        prefix(&text)
    }
}

fn prefix(text: &str) -> Result<Mount, String> {
    Mount::prefix(text).map_err(|error| error.to_string())
}
