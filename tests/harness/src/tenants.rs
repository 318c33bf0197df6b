//! Creates tenants and their credentials.

use serde_json::{Value, json};

use crate::operator::Operator;

impl Operator {
    /// Creates a tenant without quotas. Other nodes learn of it a little later.
    #[track_caller]
    pub fn tenant(&self, name: &str) {
        self.post("/api/tenants", &json!({ "name": name })).ok();
    }

    /// Like [`Self::tenant`], even if its topics are in use.
    #[track_caller]
    pub fn adopting_tenant(&self, name: &str) {
        self.post("/api/tenants", &json!({ "name": name, "adoptRetained": true })).ok();
    }

    /// Replaces all quotas of a tenant.
    #[track_caller]
    pub fn set_quotas(&self, tenant: &str, quotas: &Value) {
        let body = json!({ "quotas": quotas }).to_string();
        self.request("PUT", &format!("/api/tenants/{tenant}"), Some(&body)).ok();
    }

    /// Like [`Self::credential`], in a tenant.
    #[track_caller]
    pub fn tenant_credential(&self, tenant: &str, name: &str, value: &Value) -> String {
        let body = json!({ "name": name, "tenant": tenant, "credentialsValue": value,
            "hasPassword": value["password"].is_string() });
        let saved = self.post("/api/mqtt/client/credentials", &body).ok();
        saved["id"].as_str().expect("an id").to_owned()
    }
}
