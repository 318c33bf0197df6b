//! Recognizes the name of an unknown field or column that seems meant to restrict access. Ignoring
//! it would grant more than its author intends.

use serde_json::Value;

/// A shorter term must be a whole word: `acl` is also part of `oracle`, and `role` resembles `code`.
const LONG_TERM: usize = 6;
/// Most shorter names differ from a harmless one in a single letter.
const SHORTEST_MISSPELLING: usize = 4;

/// What a name seems to restrict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restriction {
    Tenant,
    Realm,
    Expiry,
    Rules,
    Role,
    Strict,
    CheckOnly,
    Disabled,
}

const TERMS: [(Restriction, &str); 7] = [
    (
        Restriction::Tenant,
        "tenant tenancy customer organization org company namespace workspace mountpoint vhost",
    ),
    (Restriction::Realm, "realm listener"),
    (
        Restriction::Expiry,
        "expire expiry expiration exp ttl until validto validity notafter lifetime",
    ),
    (Restriction::Rules, "rule authrule acl topic allow allowed deny denied publish subscribe"),
    (
        Restriction::Role,
        "role authority permission privilege readonly viewer admin superuser scope group access",
    ),
    (Restriction::Strict, "strict requirepassword"),
    (Restriction::CheckOnly, "checkonly dryrun"),
];

impl Restriction {
    pub fn of_name(name: &str) -> Option<Self> {
        TERMS.into_iter().find(|(_, terms)| mentions(name, terms)).map(|(found, _)| found)
    }

    /// Also recognizes a switch that is turned off, such as `"active": false`.
    pub fn of_field(name: &str, value: &Value) -> Option<Self> {
        let is = |state: bool| *value == state || *value == if state { "true" } else { "false" };
        let is_off = (is(false) && mentions(name, "enabled active"))
            || (is(true) && mentions(name, "disabled locked suspended"));
        is_off.then_some(Self::Disabled).or_else(|| Self::of_name(name))
    }

    /// Its name in the requests that support it.
    pub fn field(self) -> &'static str {
        match self {
            Self::Tenant => "tenant",
            Self::Realm => "realm",
            Self::Expiry => "expirationTime",
            Self::Rules => "authRules",
            Self::Role => "role",
            Self::Strict => "strict",
            Self::CheckOnly => "checkOnly",
            Self::Disabled => "enabled",
        }
    }
}

/// Whether two names differ only in case, separators and one typing mistake.
pub fn is_misspelling(name: &str, right: &str) -> bool {
    let [name, right] = [name, right].map(|name| words(name).concat());
    let tolerance = usize::from(right.len() >= SHORTEST_MISSPELLING);
    name.len().abs_diff(right.len()) <= tolerance
        && strsim::osa_distance(&name, &right) <= tolerance
}

fn mentions(name: &str, terms: &str) -> bool {
    let words = words(name);
    let whole = words.concat();
    terms.split(' ').any(|term| match term.len() {
        LONG_TERM.. => whole.contains(term) || words.iter().any(|word| is_misspelling(word, term)),
        _ => words.iter().any(|word| matches!(word.strip_prefix(term), Some("" | "s" | "id"))),
    })
}

/// Splits `Tenant ID`, `tenantId` and `TENANT_ID` alike, into words in lower case.
fn words(name: &str) -> Vec<String> {
    let (mut spaced, mut previous) = (String::new(), ' ');
    for character in name.chars() {
        spaced.extend((previous.is_lowercase() && character.is_uppercase()).then_some(' '));
        spaced.extend(character.to_lowercase());
        previous = character;
    }
    spaced.split(|c: char| !c.is_alphanumeric()).map(str::to_owned).collect()
}
