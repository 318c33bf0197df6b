//! Names a set of clients by their IDs.

use sluice_mqtt::ClientId;
use sluice_mqtt::mount::Mount;

/// Client IDs as the clients send them, in any tenant. A final `*` stands for any ending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientPatterns(Vec<String>);

impl ClientPatterns {
    /// Returns `None` if a pattern has a `*` before its end.
    pub fn new<'a>(patterns: impl Iterator<Item = &'a str>) -> Option<Self> {
        let checked = patterns.map(|pattern| {
            let fixed = pattern.strip_suffix('*').unwrap_or(pattern);
            (!fixed.contains('*')).then(|| pattern.to_owned())
        });
        checked.collect::<Option<_>>().map(Self)
    }

    pub fn contains(&self, client: &ClientId) -> bool {
        let mount = Mount::of_client(client.as_str());
        let Some(id) = mount.own_client_id(client.as_str()) else { return false };
        self.0.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => id.starts_with(prefix),
            None => id == pattern,
        })
    }
}

#[test]
fn a_pattern_is_an_id_or_a_prefix_in_any_tenant() {
    let patterns = ClientPatterns::new(["nodered*", "flows"].into_iter()).expect("they are valid");
    let ids = ["nodered1", "flows", "$tenant/acme/nodered1", "flows2", "my-nodered"];
    assert_eq!(
        ids.map(|id| patterns.contains(&ClientId::new(id))),
        [true, true, true, false, false]
    );
    assert_eq!(ClientPatterns::new(["*red"].into_iter()), None);
}
