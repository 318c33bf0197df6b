//! The web console: static files that are embedded in the binary. The browser gets all data from
//! the REST API.

use axum::Router;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use xxhash_rust::xxh3::xxh3_64;

macro_rules! files {
    ($($name:literal)+) => {
        &[$(($name, include_bytes!(concat!("console/", $name)))),+]
    };
}

/// The name and the content of each file.
static FILES: &[(&str, &[u8])] = files! {
    "index.html"
    "advice.js"
    "api.js"
    "chart.js"
    "dom.js"
    "events.js"
    "format.js"
    "forms.js"
    "icons.svg"
    "impact.js"
    "live.js"
    "logo.svg"
    "main.js"
    "nodes.js"
    "partitions.js"
    "past.js"
    "payload.js"
    "problem-count.js"
    "problems.js"
    "roles.js"
    "router.js"
    "seen-topics.js"
    "shared-login.js"
    "single-sign-on.js"
    "style.css"
    "table.js"
    "tree-keys.js"
    "ui.js"
    "usage.js"
    "value-chart.js"
    "pages/access.js"
    "pages/api-keys.js"
    "pages/backup.js"
    "pages/client-queue.js"
    "pages/client-subscriptions.js"
    "pages/client-trace.js"
    "pages/clients.js"
    "pages/cluster.js"
    "pages/connect-device.js"
    "pages/credential-import.js"
    "pages/credentials.js"
    "pages/database-test.js"
    "pages/delayed.js"
    "pages/dropped.js"
    "pages/deliveries.js"
    "pages/explain.js"
    "pages/history.js"
    "pages/integration-form.js"
    "pages/integration-inputs.js"
    "pages/integration-types.js"
    "pages/integrations.js"
    "pages/listeners.js"
    "pages/live.js"
    "pages/login.js"
    "pages/message-list.js"
    "pages/message-rules.js"
    "pages/message-search.js"
    "pages/overview.js"
    "pages/problems.js"
    "pages/problem-webhook.js"
    "pages/provider-form.js"
    "pages/providers.js"
    "pages/rewrite-preview.js"
    "pages/schemas.js"
    "pages/settings.js"
    "pages/slow-subscribers.js"
    "pages/slowed-publishers.js"
    "pages/tenants.js"
    "pages/topic-browser.js"
    "pages/topic-history.js"
    "pages/topic-tree.js"
    "pages/topics.js"
};

pub(crate) fn router() -> Router {
    FILES.iter().fold(Router::new(), |router, (name, content)| {
        let path = if *name == "index.html" { "/".into() } else { format!("/{name}") };
        let etag = format!("\"{:016x}\"", xxh3_64(content));
        router.route(
            &path,
            get(move |headers: HeaderMap| async move { reply(name, content, &etag, &headers) }),
        )
    })
}

fn reply(name: &str, content: &'static [u8], etag: &str, request: &HeaderMap) -> Response {
    let cached = request.get(header::IF_NONE_MATCH);
    let mut response = match cached.is_some_and(|cached| cached.as_bytes() == etag.as_bytes()) {
        true => StatusCode::NOT_MODIFIED.into_response(),
        false => content.into_response(),
    };
    let headers = response.headers_mut();
    let mut set = |name, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    };
    set(header::CONTENT_TYPE, content_type(name));
    set(header::ETAG, etag);
    // After an upgrade of the broker, the browser must not use old files.
    set(header::CACHE_CONTROL, "no-cache");
    response
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit_once('.').map(|(_, extension)| extension) {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some(_) | None => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    fn names(folder: &Path, prefix: &str) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for entry in std::fs::read_dir(folder).unwrap().flatten() {
            let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
            if entry.path().is_dir() {
                names.extend(self::names(&entry.path(), &format!("{name}/")));
            } else {
                names.insert(name);
            }
        }
        names
    }

    #[test]
    fn the_program_contains_all_files_of_the_console() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/console");
        let known: BTreeSet<String> = FILES.iter().map(|(name, _)| (*name).to_owned()).collect();
        assert_eq!(known, names(&folder, ""));
        for (name, _) in FILES {
            assert_ne!(content_type(name), "application/octet-stream", "{name}");
        }
    }
}
