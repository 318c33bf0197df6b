//! Translates an action of the rule engine, with its connector, to the target of an integration.

use rustix::system::uname;
use serde_json::{Map, Value, json};
use sluice_user_files::read_pem;

use super::sections::report_section;
use super::sql::Fields;
use super::values::{entries, fields, is_enabled, is_set, local_file, millis, text};
use super::{entry_keys, insert};
use crate::Import;
use crate::own_limits::nearest;

/// The prefixes of an action's name in a rule, its section in the export, and Sluice's type.
const KINDS: [(&[&str], &str, &str); 5] = [
    (&["http", "webhook"], "http", "HTTP"),
    (&["kafka_producer", "kafka"], "kafka_producer", "KAFKA"),
    (&["mqtt"], "mqtt", "MQTT"),
    (&["pgsql"], "pgsql", "POSTGRESQL"),
    (&["timescale"], "timescale", "POSTGRESQL"),
];
pub(super) const REPUBLISH: &str = "REPUBLISH";

/// The values of `user_properties` that add none.
const NO_NEW_PROPERTIES: [&str; 4] =
    ["", "${user_properties}", "${pub_props.'User-Property'}", "${.pub_props.'User-Property'}"];
const DEFAULT_KEY: &str = "${.clientid}";
const DEFAULT_INSERT: &str = "insert into t_mqtt_msg(msgid, topic, qos, payload, arrived) values \
    (${id}, ${topic}, ${qos}, ${payload}, TO_TIMESTAMP((${timestamp} :: bigint)/1000))";

/// What an action sends.
pub(super) enum Content<'a> {
    /// In EMQX's syntax. If it is empty, all selected fields are sent.
    Template(&'a str),
    /// An expression for each column of a table.
    Columns(Value),
}

pub(super) struct Action<'a> {
    pub(super) r#type: &'static str,
    /// Its section and name in the export.
    path: (&'static str, &'a str),
    /// For republishing, its arguments.
    config: &'a Value,
    connector: Connector<'a>,
}

impl<'a> Action<'a> {
    /// Reads an entry in a rule's `actions`.
    pub(super) fn find(entry: &'a Value, root: &'a Value) -> Result<Self, String> {
        let id = entry.as_str().unwrap_or(text(&entry["function"]));
        if id == "republish" {
            let config = &entry["args"];
            let connector = Connector { path: String::new(), config: &Value::Null };
            return Ok(Self { r#type: REPUBLISH, path: ("", ""), config, connector });
        }
        let (kind, name) = id.split_once(':').unwrap_or((id, ""));
        let Some((_, section, r#type)) = KINDS.into_iter().find(|it| it.0.contains(&kind)) else {
            return Err(format!("Sluice has no target for the action {id}"));
        };
        let config = &root["actions"][section][name];
        let connector = Connector::of(config, section, root, &format!("action {id}"))?;
        Ok(Self { r#type, path: (section, name), config, connector })
    }

    pub(super) fn takes_template(&self) -> bool {
        [REPUBLISH, "HTTP"].contains(&self.r#type)
    }

    /// Returns the `clientConfiguration` of the integration `name`, except for what it sends.
    pub(super) fn translate(
        &self,
        name: &str,
        selected: &Fields,
        import: &mut Import,
    ) -> Result<(Value, Content<'a>), String> {
        let (connector, parameters) = (self.connector.config, &self.config["parameters"]);
        let template = |body: &'a Value| Content::Template(text(body));
        let (mut settings, content) = match self.r#type {
            REPUBLISH => {
                let body = self.config["payload"].as_str().unwrap_or("${payload}");
                return Ok((republish(self.config, selected)?, Content::Template(body)));
            }
            "HTTP" => (webhook(parameters, connector, selected)?, template(&parameters["body"])),
            "KAFKA" => {
                (kafka(parameters, connector, selected)?, template(&parameters["message"]["value"]))
            }
            "MQTT" => {
                let settings = bridge(name, parameters, connector, selected, import)?;
                (settings, template(&parameters["payload"]))
            }
            _ => {
                let sql = parameters["sql"].as_str().unwrap_or(DEFAULT_INSERT);
                let (mut settings, columns) = insert::translate(sql, selected)?;
                let (host, port) = host_and_port(text(&connector["server"]), 5432)?;
                settings["host"] = host.into();
                settings["port"] = port.into();
                settings["database"] = connector["database"].clone();
                (settings, Content::Columns(columns))
            }
        };
        self.connector.add_login(&mut settings)?;
        Ok((settings, content))
    }

    /// Reports the settings that the integration `name` lacks.
    pub(super) fn report(&self, name: &str, import: &mut Import) {
        if self.r#type == REPUBLISH {
            let prefix = format!("rule {name}: ");
            return report_section(&prefix, self.config, entry_keys::REPUBLISH, import);
        }
        let (section, own) = self.path;
        let prefix = format!("actions.{section}.{own}.");
        report_section(&prefix, self.config, entry_keys::ACTION, import);
        self.connector.report(name, import);
    }
}

pub(super) struct Connector<'a> {
    /// Its key in the export.
    path: String,
    pub(super) config: &'a Value,
}

impl<'a> Connector<'a> {
    /// Finds the connector of an action or a source, which errors call `subject`.
    pub(super) fn of(
        user: &Value,
        section: &str,
        root: &'a Value,
        subject: &str,
    ) -> Result<Self, String> {
        let name = text(&user["connector"]);
        let config = &root["connectors"][section][name];
        if !config.is_object() {
            return Err(format!("the {subject} has no connector in the export"));
        }
        if !is_enabled(user) || !is_enabled(config) {
            return Err(format!("the {subject} or its connector is disabled"));
        }
        Ok(Self { path: format!("connectors.{section}.{name}."), config })
    }

    /// Adds TLS and the credentials.
    pub(super) fn add_login(&self, settings: &mut Value) -> Result<(), String> {
        if self.uses_tls() && self.config["url"].is_null() {
            settings["ssl"] = true.into();
        }
        if let Some(credentials) = self.credentials()? {
            settings["credentials"] = credentials;
        }
        Ok(())
    }

    /// Reports the settings that the integration `name` lacks.
    pub(super) fn report(&self, name: &str, import: &mut Import) {
        report_section(&self.path, self.config, entry_keys::CONNECTOR, import);
        if self.uses_tls() && !self.verifies() {
            import.stops.push(format!(
                "rule {name}: Sluice always verifies the target's certificate; unless a public CA \
                 has issued it, messages wait until you set the integration's credentials.caCert \
                 (docs/integration-targets.md)"
            ));
        }
    }

    fn uses_tls(&self) -> bool {
        match self.config["url"].as_str() {
            Some(url) => url.starts_with("https:"),
            None => self.config["ssl"]["enable"] == "true",
        }
    }

    fn verifies(&self) -> bool {
        let tls = &self.config["ssl"];
        tls["enable"] == "true" && tls["verify"] == "verify_peer"
    }

    fn credentials(&self) -> Result<Option<Value>, String> {
        let tls = &self.config["ssl"];
        let mut credentials = Map::new();
        let files = [("cacertfile", "caCert"), ("certfile", "cert"), ("keyfile", "privateKey")];
        for (option, key) in files {
            let is_used = self.uses_tls() && (key != "caCert" || self.verifies());
            if is_used && is_set(&tls[option]) {
                let pem = pem(&tls[option]).ok_or_else(|| {
                    format!("its {option} is not in the export; upload it in the dashboard")
                })?;
                credentials.insert(key.into(), pem.into());
            }
        }
        let login = self.config.get("authentication").unwrap_or(self.config);
        let (username, password) = (text(&login["username"]), text(&login["password"]));
        if password.starts_with("file://") {
            return Err("its password is in a file; enter it in the dashboard".into());
        }
        if !username.is_empty() {
            let basic = [("type", "basic"), ("username", username), ("password", password)];
            credentials.extend(basic.map(|(key, value)| (key.to_owned(), value.into())));
        } else if credentials.contains_key("cert") {
            credentials.insert("type".into(), "cert.PEM".into());
        }
        Ok((!credentials.is_empty()).then(|| credentials.into()))
    }
}

/// The export contains the files that were uploaded in the dashboard, and the paths of others.
fn pem(value: &Value) -> Option<String> {
    if text(value).contains("-----BEGIN") {
        return Some(text(value).into());
    }
    read_pem(std::path::Path::new(local_file(value).ok()?)).ok()
}

fn host_and_port(server: &str, default_port: u16) -> Result<(&str, u16), String> {
    let split = server.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = split.unwrap_or((server, default_port));
    if host.contains('/') {
        return Err("its server is not HOST or HOST:PORT".into());
    }
    Ok((host.trim_matches(['[', ']']), port))
}

fn republish(args: &Value, selected: &Fields) -> Result<Value, String> {
    if let Some((name, _)) = fields(&args["mqtt_properties"]).find(|(_, it)| !text(it).is_empty()) {
        return Err(format!("it sets the property {name}"));
    }
    if !NO_NEW_PROPERTIES.contains(&text(&args["user_properties"])) {
        return Err("it sets user_properties".into());
    }
    let mut settings = publish(args, ["${qos}", "${retain}"], selected)?;
    if let Some((fixed, _)) = text(&settings["topicName"]).split_once("${") {
        let levels = fixed.trim_end_matches(|last| last != '/');
        settings["allowedTopics"] = json!([format!("{levels}#")]);
    }
    Ok(settings)
}

/// Translates the topic, the QoS and the retain flag. The last two have `defaults`.
fn publish(args: &Value, defaults: [&str; 2], selected: &Fields) -> Result<Value, String> {
    let mut settings = json!({ "topicName": selected.template(text(&args["topic"]))? });
    let options = [("qos", "qos", "0"), ("retain", "retained", "false")];
    for ((name, setting, fallback), default) in options.into_iter().zip(defaults) {
        // EMQX uses the fallback if the statement selects no such field. Without the setting, an
        // integration keeps the value of the message.
        let value = selected.template(args[name].as_str().unwrap_or(default));
        let value = value.unwrap_or_else(|_| fallback.to_owned());
        if value != format!("${{{name}}}") {
            settings[setting] = value.parse().map_err(|_| format!("its {name} is computed"))?;
        }
    }
    Ok(settings)
}

fn webhook(parameters: &Value, connector: &Value, selected: &Fields) -> Result<Value, String> {
    if is_set(&connector["oauth2"]["enable"]) {
        return Err("Sluice cannot fetch an OAuth 2 token for the webhook".into());
    }
    let url = text(&connector["url"]);
    let url = match text(&parameters["path"]) {
        "" => url.to_owned(),
        path => format!("{}/{}", url.trim_end_matches('/'), path.trim_start_matches('/')),
    };
    let mut headers = json!({});
    for (name, value) in fields(&connector["headers"]).chain(fields(&parameters["headers"])) {
        // EMQX sets these by default, but Sluice manages its connections itself.
        let name = name.to_lowercase();
        if name != "connection" && name != "keep-alive" {
            headers[name] = selected.template(text(value))?.into();
        }
    }
    Ok(json!({
        "restEndpointUrl": selected.template(&url)?,
        "requestMethod": parameters["method"].as_str().unwrap_or("post").to_uppercase(),
        "headers": headers,
    }))
}

pub(super) fn kafka_connection(connector: &Value) -> Result<Value, String> {
    let mut settings =
        json!({ "bootstrapServers": text(&connector["bootstrap_hosts"]).replace(' ', "") });
    let login = &connector["authentication"];
    match text(&login["mechanism"]) {
        _ if !is_set(login) => {}
        name @ ("plain" | "scram_sha_256" | "scram_sha_512") => {
            settings["saslMechanism"] = name.to_uppercase().replace('_', "-").into();
        }
        _ => return Err("Sluice logs in to Kafka only with PLAIN, SCRAM or a certificate".into()),
    }
    Ok(settings)
}

fn kafka(parameters: &Value, connector: &Value, selected: &Fields) -> Result<Value, String> {
    let mut settings = kafka_connection(connector)?;
    if is_set(&parameters["kafka_headers"]) || is_set(&parameters["kafka_header_value_encode_mode"])
    {
        return Err("it takes Kafka's headers from a field, or encodes them as JSON".into());
    }
    let mut headers = json!({});
    for header in entries(&parameters["kafka_ext_headers"]) {
        let name = text(&header["kafka_ext_header_key"]);
        if name.contains("${") {
            return Err("the name of a header is computed".into());
        }
        headers[name] = selected.template(text(&header["kafka_ext_header_value"]))?.into();
    }
    let key = match parameters["message"]["key"].as_str().unwrap_or(DEFAULT_KEY) {
        "" => "${null}".into(),
        DEFAULT_KEY => selected.template(DEFAULT_KEY).unwrap_or_else(|_| "${null}".into()),
        own => selected.template(own)?,
    };
    let compression = parameters["compression"].as_str().filter(|it| *it != "no_compression");
    let more = json!({
        "topic": selected.template(text(&parameters["topic"]))?,
        "key": key,
        "kafkaHeaders": headers,
        "compression": compression.unwrap_or("none"),
    });
    fields(&more).for_each(|(key, value)| settings[key] = value.clone());
    Ok(settings)
}

fn bridge(
    name: &str,
    parameters: &Value,
    connector: &Value,
    selected: &Fields,
    import: &mut Import,
) -> Result<Value, String> {
    let mut settings = bridge_connection(name, connector, import)?;
    let published = publish(parameters, ["1", "false"], selected)?;
    fields(&published).for_each(|(key, value)| settings[key] = value.clone());
    settings["eventsTopicName"] = published["topicName"].clone();
    Ok(settings)
}

pub(super) fn bridge_connection(
    name: &str,
    connector: &Value,
    import: &mut Import,
) -> Result<Value, String> {
    if is_set(&connector["static_clientids"]) {
        return Err("it has static_clientids; create a bridge with one (docs/bridges.md)".into());
    }
    let (host, port) = host_and_port(text(&connector["server"]), 1883)?;
    let seconds = millis(&connector["keepalive"]).map_or(160, |millis| millis / 1000);
    let seconds =
        nearest(&format!("rule {name}: keepalive"), seconds, 0..=65_535, "seconds", import);
    // Like EMQX's, the ID must differ between the sites that send to the same broker.
    let (prefix, machine) = (text(&connector["clientid_prefix"]), uname());
    let client_id = format!("{prefix}{}.{name}", machine.nodename().to_string_lossy());
    let version = match text(&connector["proto_ver"]) {
        "v3" => 3,
        "v5" => 5,
        _ => 4,
    };
    Ok(json!({
        "host": host, "port": port, "clientId": client_id, "mqttVersion": version,
        "keepAliveSec": seconds, "cleanSession": connector["clean_start"] != "false",
        "tryPrivate": connector["bridge_mode"] == "true", "syncRetained": false,
    }))
}
