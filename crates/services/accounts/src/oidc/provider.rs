//! The requests to the identity provider.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use oauth2::basic::{
    BasicErrorResponse, BasicErrorResponseType, BasicRevocationErrorResponse,
    BasicTokenIntrospectionResponse,
};
use oauth2::{
    AsyncHttpClient, AuthType, AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken,
    EndpointNotSet, EndpointSet, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl,
    RequestTokenError, Scope, StandardRevocableToken, TokenUrl,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sluice_limits::KB;
use sluice_outbound::{HttpClient, HttpClientConfig, split_url};
use sluice_security::{KeySet, raw_value_key};
use sluice_storage::BoxFuture;

use super::claims::Claims;
use super::config::{CLIENT_AUTHENTICATION, ClientAuthentication, OidcConfig, web_url};
use super::error::OidcError;
use super::token_response::Tokens;

const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 256 * KB;
const KEY_REFRESH_INTERVAL: Duration = Duration::from_mins(5);

type Client<Endpoints> = oauth2::Client<
    BasicErrorResponse,
    Tokens,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
    Endpoints,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    Endpoints,
>;

/// The provider's description of itself (OpenID Connect Discovery 1.0, section 3).
#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    authorization_endpoint: AuthUrl,
    token_endpoint: TokenUrl,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Metadata {
    fn check(&self, issuer: &str) -> Result<(), String> {
        if self.issuer.trim_end_matches('/') != issuer {
            return Err(format!("its issuer is {:?}, unlike security.oidc.issuer", self.issuer));
        }
        let allows_http = issuer.starts_with("http:");
        let is_safe =
            |url: &&String| web_url(url).is_some_and(|url| allows_http || url.scheme() == "https");
        let urls = [&*self.authorization_endpoint, &*self.token_endpoint, &self.jwks_uri];
        match urls.into_iter().chain(&self.userinfo_endpoint).find(|url| !is_safe(url)) {
            Some(url) => Err(format!("its endpoint {url:?} does not use HTTPS")),
            None => Ok(()),
        }
    }

    /// How to send the client secret. The standard's default is HTTP basic authentication.
    fn auth_type(&self, configured: ClientAuthentication) -> AuthType {
        let methods = self.token_endpoint_auth_methods_supported.as_ref();
        let offers_basic =
            methods.is_none_or(|methods| methods.iter().any(|name| name == "client_secret_basic"));
        match configured {
            ClientAuthentication::Auto if offers_basic => AuthType::BasicAuth,
            ClientAuthentication::Basic => AuthType::BasicAuth,
            ClientAuthentication::Auto | ClientAuthentication::Post => AuthType::RequestBody,
        }
    }
}

pub(super) struct Provider {
    config: OidcConfig,
    issuer: String,
    client: Client<EndpointSet>,
    token: Endpoint,
    user_info: Option<Endpoint>,
    keys: KeySet,
}

impl Provider {
    pub(super) async fn discover(config: &OidcConfig) -> Result<Self, String> {
        let issuer = config.issuer.trim_end_matches('/');
        let http = http_config(config, &format!("{issuer}/.well-known/openid-configuration"));
        let discovery = blocking(move || Endpoint::new(&http)).await?;
        let metadata: Metadata = discovery.get(HeaderMap::new()).await?;
        metadata.check(issuer)?;
        let config = config.clone();
        blocking(move || Self::new(config, metadata)).await
    }

    fn new(config: OidcConfig, metadata: Metadata) -> Result<Self, String> {
        let endpoint = |url: &str| Endpoint::new(&http_config(&config, url));
        let token = endpoint(&metadata.token_endpoint)?;
        let user_info = metadata.userinfo_endpoint.as_deref().map(endpoint).transpose()?;
        let keys = KeySet::new(&http_config(&config, &metadata.jwks_uri), KEY_REFRESH_INTERVAL)?;
        let redirect = RedirectUrl::new(config.redirect_uri.clone());
        let mut client = Client::<EndpointNotSet>::new(ClientId::new(config.client_id.clone()))
            .set_auth_type(metadata.auth_type(config.client_authentication))
            .set_auth_uri(metadata.authorization_endpoint)
            .set_token_uri(metadata.token_endpoint)
            .set_redirect_uri(redirect.map_err(|error| error.to_string())?);
        if let Some(secret) = &config.client_secret {
            client = client.set_client_secret(ClientSecret::new(secret.clone()));
        }
        Ok(Self { config, issuer: metadata.issuer, client, token, user_info, keys })
    }

    pub(super) async fn refresh_keys(&self) {
        self.keys.refresh_periodically().await;
    }

    /// The address of the provider's login page.
    pub(super) fn login_url(
        &self,
        state: &str,
        nonce: &str,
        challenge: PkceCodeChallenge,
    ) -> String {
        let request = self
            .client
            .authorize_url(|| CsrfToken::new(state.to_owned()))
            .add_scope(Scope::new("openid".into()))
            .add_scopes(self.config.scopes.iter().cloned().map(Scope::new))
            .add_extra_param("nonce", nonce)
            .set_pkce_challenge(challenge);
        request.url().0.into()
    }

    /// Redeems an authorization code, and returns the verified claims about the user.
    pub(super) async fn redeem(
        &self,
        code: &str,
        verifier: PkceCodeVerifier,
        nonce: &str,
    ) -> Result<Claims, OidcError> {
        let request = self.client.exchange_code(AuthorizationCode::new(code.to_owned()));
        let response: BoxFuture<'_, _> =
            Box::pin(request.set_pkce_verifier(verifier).request_async(&self.token));
        let tokens: Tokens = response.await.map_err(token_error)?;
        let (client_id, access_token) = (&self.config.client_id, tokens.access_token.secret());
        let mut claims =
            Claims::verify(&tokens, &self.keys, &self.issuer, client_id, nonce).await?;
        // Many providers keep the ID token small, and return the other claims only on request.
        if let Some(user_info) = &self.user_info
            && !access_token.is_empty()
            && !claims.are_complete(&self.config)
        {
            let failed = |error: String| OidcError::Provider(format!("user info: {error}"));
            let bearer = HeaderValue::try_from(format!("Bearer {access_token}"));
            let bearer = bearer.map_err(|error| failed(error.to_string()))?;
            match user_info.get(HeaderMap::from_iter([(AUTHORIZATION, bearer)])).await {
                Ok(info) => claims.add_user_info(info)?,
                // The name has fallbacks.
                Err(_) if claims.roles(&self.config.roles_claim).is_some() => {}
                Err(error) => return Err(failed(error)),
            }
        }
        Ok(claims)
    }
}

fn token_error(error: RequestTokenError<io::Error, BasicErrorResponse>) -> OidcError {
    let reason = match error {
        RequestTokenError::ServerResponse(response) => {
            let mut reason = format!("the identity provider answered {response}");
            if *response.error() == BasicErrorResponseType::InvalidClient {
                reason +=
                    &format!("; check the client's ID and secret, and {CLIENT_AUTHENTICATION}");
            }
            return OidcError::Refused(reason);
        }
        RequestTokenError::Request(error) => error.to_string(),
        RequestTokenError::Parse(..) => "the response is invalid, or has no ID token".to_owned(),
        RequestTokenError::Other(text) => text,
    };
    OidcError::Provider(format!("token request: {reason}"))
}

fn http_config(config: &OidcConfig, url: &str) -> HttpClientConfig {
    HttpClientConfig {
        url: url.to_owned(),
        tls: config.tls(),
        timeout: TIMEOUT,
        max_response_bytes: MAX_RESPONSE_BYTES,
        ..HttpClientConfig::default()
    }
}

/// Creating an HTTP client reads certificates from files.
async fn blocking<T: Send + 'static>(
    create: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(create).await.map_err(|error| error.to_string())?
}

struct Endpoint {
    client: HttpClient,
    path: String,
}

impl Endpoint {
    fn new(config: &HttpClientConfig) -> Result<Self, String> {
        let client = HttpClient::new(config).map_err(|error| error.to_string())?;
        Ok(Self { client, path: split_url(&config.url).1 })
    }

    async fn get<T: DeserializeOwned>(&self, headers: HeaderMap) -> Result<T, String> {
        let response = self.client.request(Method::GET, &self.path, headers, Bytes::new()).await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status != 200 {
            return Err(format!("the response has status {}", response.status));
        }
        if raw_value_key::is_in_json(&response.body) {
            return Err(format!("the response contains the reserved name {}", raw_value_key::KEY));
        }
        serde_json::from_slice(&response.body).map_err(|error| format!("invalid response: {error}"))
    }

    async fn send(&self, request: oauth2::HttpRequest) -> io::Result<oauth2::HttpResponse> {
        let (head, body) = request.into_parts();
        let response =
            self.client.request(head.method, &self.path, head.headers, body.into()).await;
        let response = response.map_err(io::Error::other)?;
        let mut converted = oauth2::HttpResponse::new(response.body.to_vec());
        *converted.status_mut() = response.status.try_into().map_err(io::Error::other)?;
        *converted.headers_mut() = response.headers;
        Ok(converted)
    }
}

impl<'a> AsyncHttpClient<'a> for Endpoint {
    type Error = io::Error;
    type Future = BoxFuture<'a, io::Result<oauth2::HttpResponse>>;

    fn call(&'a self, request: oauth2::HttpRequest) -> Self::Future {
        Box::pin(self.send(request))
    }
}
