//! Decides where a redirect leads, and whether to follow it.

use hyper::Method;
use hyper::header::{ACCEPT, CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue, USER_AGENT};
use percent_encoding::{CONTROLS, percent_encode};
use url::Url;

use super::url::{Origin, split_url};

pub(super) const MAX_REDIRECTS: usize = 5;

/// Which redirects a client follows. It keeps the method and the body, and never goes from HTTPS to
/// HTTP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Redirects {
    /// The caller gets the redirect as the response.
    #[default]
    Never,
    /// For requests with a secret in their body.
    SameOrigin,
    /// Another origin gets neither the client certificate nor any header that may be a secret.
    AnyOrigin,
}

impl Redirects {
    pub(super) fn applies_to(self, status: u16, method: &Method) -> bool {
        // After 303, only a GET may be repeated.
        let has_moved = matches!(status, 301 | 302 | 307 | 308);
        self != Self::Never && (has_moved || (status == 303 && method == Method::GET))
    }

    /// Returns the origin and the path of the next request.
    pub(super) fn follow(
        self,
        from: &Origin,
        path: &str,
        location: &HeaderValue,
    ) -> Result<(Origin, String), &'static str> {
        let location = percent_encode(location.as_bytes(), CONTROLS).to_string();
        let base = Url::parse(&from.url(path)).map_err(|_| "invalid URL")?;
        let next = base.join(&location).map_err(|_| "invalid URL")?;
        let to = Origin::parse(next.as_str())?;
        // `Url` can spell the same host differently, for example an IPv6 address.
        let to = if next.origin() == base.origin() { from.clone() } else { to };
        if from.is_encrypted() && !to.is_encrypted() {
            return Err("it leads from HTTPS to HTTP");
        }
        if self == Self::SameOrigin && to != *from {
            return Err("it leads to another origin, and the body may contain a secret");
        }
        Ok((to, split_url(next.as_str()).1))
    }
}

/// The headers for another origin. An API key can have any name, so only known headers remain.
pub(super) fn public_headers(headers: &HeaderMap) -> HeaderMap {
    let names = [ACCEPT, CONTENT_ENCODING, CONTENT_TYPE, USER_AGENT].into_iter();
    names.filter_map(|name| headers.get(&name).cloned().map(|value| (name, value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn follow(redirects: Redirects, location: &str) -> Result<String, &'static str> {
        let origin = Origin::parse("https://a").unwrap();
        let location = HeaderValue::from_bytes(location.as_bytes()).unwrap();
        redirects.follow(&origin, "/b/c/d?q=/", &location).map(|(origin, path)| origin.url(&path))
    }

    #[test]
    fn locations_are_resolved() {
        for (location, url) in [
            ("HTTPS://Other:8443?x", "https://other:8443/?x"),
            ("//other/g#top", "https://other/g"),
            ("/g?next=http://b/", "https://a/g?next=http://b/"),
            ("?y", "https://a/b/c/d?y"),
            ("g/h", "https://a/b/c/g/h"),
            ("./g", "https://a/b/c/g"),
            ("g/../h", "https://a/b/c/h"),
            ("#top", "https://a/b/c/d?q=/"),
            ("../g", "https://a/b/g"),
            ("../../../g", "https://a/g"),
            ("/é g", "https://a/%C3%A9%20g"),
        ] {
            assert_eq!(follow(Redirects::AnyOrigin, location), Ok(url.to_owned()));
        }
    }

    #[test]
    fn a_relative_location_keeps_the_origin_in_any_spelling() {
        let origin = Origin::parse("http://[0::1]").unwrap();
        let next = Redirects::SameOrigin.follow(&origin, "/a", &HeaderValue::from_static("b"));
        assert_eq!(next, Ok((origin, "/b".to_owned())));
    }

    #[test]
    fn unsafe_locations_are_refused() {
        for location in ["http://a/", "http://a:443/", "ftp://a/", "https://user@a/"] {
            assert!(follow(Redirects::AnyOrigin, location).is_err(), "{location}");
        }
        assert!(follow(Redirects::SameOrigin, "https://a:8443/").is_err());
        assert!(follow(Redirects::SameOrigin, "https://A:443/").is_ok());
    }
}
