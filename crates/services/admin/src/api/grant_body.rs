//! Reads the body of a request that grants access.
//!
//! Scripts send fields that Sluice does not need, so many requests accept unknown ones. But a field
//! or query parameter that looks like a restriction is refused, because ignoring it would grant more
//! than the sender intends.

use std::marker::PhantomData;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Query, Request};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use sluice_security::{Restriction, is_misspelling};
use sluice_settings::leading_name;
use utoipa::ToSchema;

use super::access::JsonBody;
use crate::http::error::ApiError;

/// The content of these fields is free, comes from a response, or has a parser of its own.
const OPAQUE_FIELDS: [&str; 3] = ["additionalInfo", "status", "configuration"];

/// Like [`JsonBody`]. `S` has the fields that the request knows.
pub(super) struct GrantBody<T, S = T>(pub(super) T, pub(super) PhantomData<S>);

impl<T, S, State> FromRequest<State> for GrantBody<T, S>
where
    T: DeserializeOwned,
    S: ToSchema,
    State: Send + Sync,
{
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &State) -> Result<Self, ApiError> {
        let (head, body) = request.into_parts();
        let bytes = Bytes::from_request(Request::from_parts(head.clone(), body), state).await;
        let bytes = bytes.map_err(|error| ApiError::new(error.status(), error.body_text()))?;
        let copy = || Request::from_parts(head.clone(), Body::from(bytes.clone()));
        // `JsonBody` reports invalid JSON below.
        let fields = JsonBody::<Map<String, Value>>::from_request(copy(), state).await;
        let fields = fields.map(|JsonBody(fields)| fields).unwrap_or_default();
        let parameters = Query::<Vec<(String, String)>>::try_from_uri(&head.uri);
        let parameters = parameters.map(|Query(parameters)| parameters).unwrap_or_default();
        KnownFields::of::<S>().check(&fields, parameters).map_err(ApiError::invalid)?;
        let JsonBody(body) = JsonBody::from_request(copy(), state).await?;
        Ok(Self(body, PhantomData))
    }
}

struct KnownFields {
    outermost: Vec<String>,
    nested: Vec<String>,
    /// The body's own parser refuses all other fields.
    is_strict: bool,
}

impl KnownFields {
    fn of<S: ToSchema>() -> Self {
        let names = |schema: &Value| {
            Vec::from_iter(
                schema["properties"].as_object().into_iter().flat_map(Map::keys).cloned(),
            )
        };
        let (schema, mut parts) = (json!(S::schema()), Vec::new());
        S::schemas(&mut parts);
        Self {
            outermost: names(&schema),
            nested: parts.iter().flat_map(|(_, part)| names(&json!(part))).collect(),
            is_strict: schema["additionalProperties"] == false,
        }
    }

    fn check(
        &self,
        body: &Map<String, Value>,
        parameters: Vec<(String, String)>,
    ) -> Result<(), String> {
        for (name, value) in parameters {
            self.check_unknown("query parameter", &name, &value.into(), body)?;
        }
        // Free content can mention a customer or a role, but a tenant there is surely misplaced.
        let is_tenant = |name| ["tenant", "tenantId"].iter().any(|it| is_misspelling(name, it));
        let free = body.get("additionalInfo").and_then(Value::as_object).into_iter().flatten();
        for (name, value) in free.filter(|(name, _)| is_tenant(name)) {
            self.check_unknown("field", name, value, body)?;
        }
        let mut unvisited = Vec::new();
        if !self.is_strict {
            unvisited.extend(body.iter().map(|field| (field, &self.outermost)));
        }
        while let Some(((name, value), known)) = unvisited.pop() {
            if !known.contains(name) {
                self.check_unknown("field", name, value, body)?;
            }
            if !OPAQUE_FIELDS.contains(&name.as_str()) {
                let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                let fields = items.iter().filter_map(Value::as_object).flatten();
                unvisited.extend(fields.map(|field| (field, &self.nested)));
            }
        }
        Ok(())
    }

    fn check_unknown(
        &self,
        kind: &str,
        name: &str,
        value: &Value,
        body: &Map<String, Value>,
    ) -> Result<(), String> {
        let known = || self.outermost.iter();
        let is_missing = |known: &&String| body.get(*known).is_none_or(Value::is_null);
        let misspelled = known().filter(is_missing).find(|known| is_misspelling(name, known));
        let right = match Restriction::of_field(name, value) {
            Some(restriction) => known().find(|known| *known == restriction.field()).or(misspelled),
            None if misspelled.is_some() => misspelled,
            None => return Ok(()),
        };
        let advice = match right {
            Some(right) => format!("use `{right}`, at the top level of the body"),
            None => "this request has no such restriction, so remove it".into(),
        };
        Err(format!("the unknown {kind} `{}` would be ignored; {advice}", leading_name(name)))
    }
}
