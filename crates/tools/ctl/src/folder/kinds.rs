//! The kinds of objects in a folder, and how each maps to the REST API.

use serde_json::{Map, Value, json};

use super::shape::Presence::{Default, Initial, Optional, Required};
use super::shape::Shape::{Any, Choice, Fields, Flag, List, Name, Number, Secret, Text};
use super::shape::{Field, Shape};
use super::yaml::keys_of;
use crate::client::{Client, escape};
use crate::error::CtlError;

pub(super) struct Kind {
    /// Its key in a file, and its name in a dry run.
    pub(super) name: &'static str,
    pub(super) noun: &'static str,
    /// The file that `export` writes, without `.yaml`.
    pub(super) file: &'static str,
    pub(super) fields: &'static [Field],
    /// The fields that identify an object.
    pub(super) key: &'static [&'static str],
    /// The path that lists the objects, and the pointer to the list in its response.
    pub(super) list: (&'static str, &'static str),
    /// The path that returns a whole object, if the list has only summaries.
    pub(super) show: Option<&'static str>,
    pub(super) save: &'static str,
    /// `None` for rules, which have an order and are saved as one list.
    pub(super) delete: Option<&'static str>,
    /// Moves the fields of a response to where a file has them. `hidden` lists pointers to secrets.
    pub(super) flatten: fn(&mut Value),
    pub(super) body: fn(&Save<'_>) -> Result<Value, String>,
    pub(super) send: fn(&mut Client, &Save<'_>, &Value) -> Result<Value, CtlError>,
}

/// An object, or a list of rules, to create or change.
pub(super) struct Save<'a> {
    pub(super) kind: &'static Kind,
    pub(super) new: &'a Value,
    /// As [`Kind::flatten`] returns it.
    pub(super) old: Option<&'a Value>,
    pub(super) has_new_secrets: bool,
}

pub(super) const TENANTS: &str = "tenants";
pub(super) const SCHEMAS: &str = "schemas";
pub(super) const BINDINGS: &str = "bindings";
pub(super) const REWRITE: &str = "rewrite";
pub(super) const INTEGRATIONS: &str = "integrations";
pub(super) const CREDENTIALS: &str = "credentials";

/// In the order in which they are saved.
pub(super) static KINDS: [Kind; 10] = [
    Kind {
        fields: &[
            Field("name", Name, Required),
            Field("suspended", Flag, Default("false")),
            Field("adoptRetained", Flag, Initial),
            Field("quotas", Fields(QUOTAS), Default("{}")),
        ],
        delete: Some("/api/tenants/{name}"),
        flatten: |tenant| tenant["suspended"] = (tenant["state"] == "SUSPENDED").into(),
        body: tenant_body,
        send: send_tenant,
        ..objects(TENANTS, "tenant", "/api/tenants")
    },
    Kind {
        fields: &[Field("name", Name, Required), Field("files", Shape::Map(&Any), Required)],
        list: ("/api/schemas", "/schemas"),
        show: Some("/api/schemas/{name}"),
        delete: Some("/api/schemas/{name}"),
        ..objects(SCHEMAS, "schema", "/api/schemas")
    },
    Kind {
        file: SCHEMAS,
        fields: &[
            Field("topicFilter", Text, Required),
            Field("schema", Name, Required),
            Field("messageType", Name, Required),
        ],
        key: &["topicFilter"],
        list: ("/api/schemas", "/bindings"),
        delete: Some("/api/schema-bindings?topicFilter={topicFilter}"),
        ..objects(BINDINGS, "binding", "/api/schema-bindings")
    },
    Kind {
        fields: &[
            Field("name", Name, Required),
            Field("topicFilter", Text, Required),
            Field("partitions", Number, Default("1")),
            Field("processingType", Choice(POLICIES), Optional),
        ],
        key: &["topicFilter"],
        delete: Some("/api/app/shared/subs/{id}"),
        ..objects("groups", "group", "/api/app/shared/subs")
    },
    Kind {
        fields: &[
            Field("action", Choice(&["publish", "subscribe", "all"]), Required),
            Field("source_topic", Text, Required),
            Field("re", Text, Required),
            Field("dest_topic", Text, Required),
        ],
        key: &["action", "source_topic"],
        ..rules(REWRITE, "/api/rules/rewrite")
    },
    Kind {
        fields: &[Field("topic_filter", Text, Required)],
        key: &["topic_filter"],
        ..rules("sender", "/api/rules/sender")
    },
    Kind {
        fields: &[Field("name", Text, Required), Field("topic_filter", Text, Required)],
        ..rules("streams", "/api/rules/streams")
    },
    Kind {
        fields: &[
            Field("topic", Text, Required),
            Field("qos", Number, Default("0")),
            Field("rh", Number, Default("0")),
            Field("rap", Number, Default("0")),
            Field("nl", Number, Default("0")),
        ],
        key: &["topic"],
        ..rules("auto-subscribe", "/api/rules/auto-subscribe")
    },
    Kind {
        fields: &[
            Field("name", Name, Required),
            Field("type", Name, Required),
            Field("enabled", Flag, Default("true")),
            Field("configuration", Any, Required),
            Field("additionalInfo", Any, Optional),
        ],
        // A target that is down must not stop the rest of the folder. Its messages wait.
        save: "/api/integration?check=false",
        delete: Some("/api/integration/{id}"),
        flatten: |integration| {
            let inner = hidden(integration).map(|pointer| format!("/configuration{pointer}"));
            integration["hidden"] = inner.collect();
        },
        body: integration_body,
        ..objects(INTEGRATIONS, "integration", "/api/integrations")
    },
    Kind {
        fields: &[
            Field("name", Name, Required),
            Field("tenant", Name, Optional),
            Field("needsNamedTenant", Flag, Initial),
            Field("realm", Name, Default("\"\"")),
            Field("clientType", Choice(&["DEVICE", "APPLICATION"]), Default("\"DEVICE\"")),
            Field("credentialsType", Choice(CREDENTIAL_TYPES), Default("\"MQTT_BASIC\"")),
            Field("clientId", Text, Optional),
            Field("userName", Text, Optional),
            Field("password", Secret, Optional),
            Field("hasPassword", Flag, Default("true")),
            Field("algorithm", Choice(&["SHA-256", "SHA-512"]), Optional),
            Field("certCnPattern", Text, Optional),
            Field("certCnIsRegex", Flag, Default("false")),
            Field("authRules", AUTH_RULES, Optional),
            Field("authRulesMapping", Shape::Map(&AUTH_RULES), Optional),
        ],
        key: &["tenant", "name"],
        delete: Some("/api/mqtt/client/credentials/{id}"),
        flatten: flatten_credential,
        body: credential_body,
        ..objects(CREDENTIALS, "credential", "/api/mqtt/client/credentials")
    },
];

const POLICIES: &[&str] = &["ROUND_ROBIN", "STICKY", "HASH_CLIENT", "HASH_TOPIC", "LEAST_INFLIGHT"];
const CREDENTIAL_TYPES: &[&str] = &["MQTT_BASIC", "SCRAM", "X_509"];
const OPERATIONS: &[&str] = &["publish", "subscribe", "all", "receive", "subscribeLiteral"];

const QUOTAS: &[Field] = &[
    Field("connections", Number, Optional),
    Field("sessions", Number, Optional),
    Field("subscriptions", Number, Optional),
    Field("messagesPerSecond", Number, Optional),
    Field("bytesPerSecond", Number, Optional),
    Field("requestsPerSecond", Number, Optional),
    Field("retainedMessages", Number, Optional),
    Field("delayedMessages", Number, Optional),
    Field("queueLength", Number, Optional),
    Field("storedBytes", Number, Optional),
];

const AUTH_RULE: Shape = Fields(&[
    Field("action", Choice(&["allow", "deny"]), Required),
    Field("operation", Choice(OPERATIONS), Default("\"all\"")),
    Field("filter", Text, Required),
]);

const AUTH_RULES: Shape = Fields(&[
    Field("rules", List(&AUTH_RULE), Optional),
    Field("pubAuthRulePatterns", List(&Text), Optional),
    Field("subAuthRulePatterns", List(&Text), Optional),
]);

const fn objects(name: &'static str, noun: &'static str, path: &'static str) -> Kind {
    Kind {
        name,
        noun,
        file: name,
        fields: &[],
        key: &["name"],
        list: (path, "/data"),
        show: None,
        save: path,
        delete: None,
        flatten: |_| {},
        body: |save| Ok(save.with_defaults()),
        send: |client, save, body| client.post(save.kind.save, body),
    }
}

const fn rules(name: &'static str, path: &'static str) -> Kind {
    Kind {
        file: "rules",
        list: (path, ""),
        body: |save| Ok(save.new.clone()),
        send: |client, save, list| client.put(save.kind.save, list),
        ..objects(name, "rule", path)
    }
}

impl Kind {
    pub(super) fn shape(&self) -> Shape {
        Fields(self.fields)
    }

    pub(super) fn is_ordered(&self) -> bool {
        self.delete.is_none()
    }

    /// Only these are open to a tenant's administrators.
    pub(super) fn has_tenant(&self) -> bool {
        self.key.contains(&"tenant")
    }

    pub(super) fn key_of<'a>(&self, object: &'a Value) -> Vec<&'a str> {
        self.key.iter().map(|field| object[field].as_str().unwrap_or_default()).collect()
    }

    /// For example `credential pump (tenant acme)`.
    pub(super) fn label(&self, object: &Value) -> String {
        let name = self.key_of(object).pop().unwrap_or_default();
        let tenant = object["tenant"].as_str().map(|tenant| format!(" (tenant {tenant})"));
        format!("{} {name}{}", self.noun, tenant.unwrap_or_default())
    }

    /// The object without the fields that matter only for its creation.
    pub(super) fn comparable(&self, object: &Value) -> Value {
        let mut object = object.clone();
        for Field(name, ..) in self.fields.iter().filter(|field| field.2 == Initial) {
            remove(&mut object, name);
        }
        object
    }
}

impl Save<'_> {
    fn with_defaults(&self) -> Value {
        let mut body = self.new.clone();
        for field in self.kind.fields.iter().filter(|field| self.new.get(field.0).is_none()) {
            if let Some(default) = field.default() {
                body[field.0] = default;
            }
        }
        if let Some(id) = self.old.and_then(|old| old.get("id")) {
            body["id"] = id.clone();
        }
        body
    }
}

/// Replaces the `{field}` at the end of a path.
pub(super) fn path_of(template: &str, object: &Value) -> String {
    let (start, field) = template.trim_end_matches('}').split_once('{').unwrap_or((template, ""));
    format!("{start}{}", escape(object[field].as_str().unwrap_or_default()))
}

pub(super) fn hidden(object: &Value) -> impl Iterator<Item = &str> {
    object["hidden"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Sets a value, unless the mapping that would contain it is missing.
pub(super) fn insert(object: &mut Value, pointer: &str, value: Value) {
    let parent = pointer.rsplit_once('/').and_then(|(parent, _)| object.pointer_mut(parent));
    if let (Some(Value::Object(parent)), Some(key)) = (parent, keys_of(pointer).pop()) {
        parent.insert(key, value);
    }
}

fn remove(object: &mut Value, key: &str) -> Option<Value> {
    object.as_object_mut()?.remove(key)
}

fn tenant_body(save: &Save<'_>) -> Result<Value, String> {
    let mut body = save.with_defaults();
    remove(&mut body, "suspended");
    Ok(if save.old.is_some() { json!({ "quotas": body["quotas"] }) } else { body })
}

fn send_tenant(client: &mut Client, save: &Save<'_>, body: &Value) -> Result<Value, CtlError> {
    let path = path_of("/api/tenants/{name}", save.new);
    let has_other_quotas = |old: &Value| {
        QUOTAS.iter().any(|Field(name, ..)| old["quotas"][name] != body["quotas"][name])
    };
    match save.old {
        None => drop(client.post(save.kind.save, body)?),
        Some(old) if has_other_quotas(old) => drop(client.put(&path, body)?),
        Some(_) => {}
    }
    match (save.old.is_some_and(|old| old["suspended"] == true), save.new["suspended"] == true) {
        (false, true) => client.post(&format!("{path}/suspend"), &json!({})),
        (true, false) => client.post(&format!("{path}/resume"), &json!({})),
        _ => Ok(Value::Null),
    }
}

fn integration_body(save: &Save<'_>) -> Result<Value, String> {
    let mut body = save.with_defaults();
    // The broker keeps a secret that is missing, and removes one that is empty.
    let old = save.old.filter(|old| old["type"] == save.new["type"]);
    for pointer in old.into_iter().flat_map(hidden).filter(|it| save.new.pointer(it).is_none()) {
        insert(&mut body, pointer, "".into());
    }
    Ok(body)
}

fn flatten_credential(credential: &mut Value) {
    let inner = credential["credentialsValue"].as_str().unwrap_or_default();
    let inner: Map<String, Value> = serde_json::from_str(inner).unwrap_or_default();
    let is_set = |value: &Value| {
        value.as_object().is_none_or(|rules| rules.values().any(|list| !list.is_null()))
    };
    for (key, value) in inner.into_iter().filter(|(_, value)| is_set(value)) {
        credential[key] = value;
    }
    if credential["hasPassword"] == true {
        credential["hidden"] = json!(["/password"]);
    } else if credential["credentialsType"] != "MQTT_BASIC" {
        remove(credential, "hasPassword");
    }
}

fn credential_body(save: &Save<'_>) -> Result<Value, String> {
    let mut inner = save.with_defaults();
    let mut body = json!({ "namedOnly": remove(&mut inner, "needsNamedTenant") });
    for key in ["id", "name", "tenant", "realm", "clientType", "credentialsType", "hasPassword"] {
        if let Some(value) = remove(&mut inner, key) {
            body[key] = value;
        }
    }
    let is_basic = body["credentialsType"] == "MQTT_BASIC";
    match (body["hasPassword"] == true, inner.get("password").is_some()) {
        (false, false) if is_basic => inner["password"] = "".into(),
        (false, _) => {
            return Err("hasPassword: false is only for MQTT_BASIC without password".into());
        }
        (true, false) if is_basic => {
            return Err("add a password, or `hasPassword: false` to accept any password".into());
        }
        // A new hash of the same password would disconnect the credential's clients.
        (true, true) if !save.has_new_secrets => inner["password"] = Value::Null,
        (true, _) => {}
    }
    if inner["certCnIsRegex"] == false {
        remove(&mut inner, "certCnIsRegex");
    }
    let mapping = inner.get_mut("authRulesMapping").and_then(Value::as_object_mut);
    for rules in mapping.into_iter().flat_map(Map::values_mut).filter(|rules| **rules == json!({}))
    {
        *rules = json!({ "pubAuthRulePatterns": null, "subAuthRulePatterns": null });
    }
    body["credentialsValue"] = inner;
    Ok(body)
}
