//! Lists subscriptions.

use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_mqtt::{ClientId, SubscriptionOptions, TopicFilter};
use sluice_session::SubscriptionView;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::QueryParams;
use super::filters::AnyOf;
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey, TextSearch, entry_name};
use super::scope::Scope;
use super::shares::{self, GroupBody, GroupFilters};
use super::state::Api;
use crate::config::Dialect;
use crate::http::error::{ApiError, ErrorBody};

/// TBMQ's names for the values 0, 1 and 2.
const QOS_NAMES: [&str; 3] = ["AT_MOST_ONCE", "AT_LEAST_ONCE", "EXACTLY_ONCE"];
const RETAIN_HANDLING_NAMES: [&str; 3] =
    ["SEND_AT_SUBSCRIBE", "SEND_AT_SUBSCRIBE_IF_NOT_YET_EXISTS", "DONT_SEND_AT_SUBSCRIBE"];

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(groups_or_subscriptions)).routes(routes!(subscriptions))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct SubscriptionBody {
    client_id: String,
    topic_filter: String,
    /// The client's own filter. Only present if a rule has rewritten it.
    #[serde(skip_serializing_if = "Option::is_none")]
    requested_filter: Option<String>,
    share_name: Option<String>,
    #[schema(value_type = u8)]
    qos: Value,
    no_local: bool,
    retain_as_publish: bool,
    retain_handling: u8,
    /// `noLocal`, `retainAsPublish` and `retainHandling` again, as in TBMQ.
    #[schema(value_type = Object)]
    options: Value,
    #[schema(value_type = Option<u32>)]
    subscription_id: Option<i64>,
    /// When the client subscribed, in milliseconds since 1970-01-01 UTC. Only present in a single
    /// session, and only if the event history shows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    subscribed_at: Option<u64>,
    /// The same subscription in TBMQ's format. Only present in `/api/subscription/all`.
    #[schema(value_type = Option<Object>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    subscription: Option<Value>,
}

/// TBMQ has another format in each of the three places that show subscriptions.
impl SubscriptionBody {
    fn new(view: &SubscriptionView, scope: &Scope) -> Self {
        let (options, filter) = (view.options, scope.shown_filter(&view.filter));
        Self {
            client_id: scope.shown_client(&view.client_id).to_string(),
            topic_filter: filter.to_string(),
            share_name: filter.share_name().map(str::to_owned),
            qos: options.qos.bits().into(),
            no_local: options.no_local,
            retain_as_publish: options.retain_as_published,
            retain_handling: options.retain_handling as u8,
            options: json!({
                "noLocal": options.no_local,
                "retainAsPublish": options.retain_as_published,
                "retainHandling": options.retain_handling as u8,
            }),
            subscription_id: options.subscription_id.map(i64::from),
            requested_filter: view
                .requested
                .as_ref()
                .map(|own| scope.shown_filter(own.filter()).to_string()),
            subscribed_at: None,
            subscription: None,
        }
    }

    pub(super) fn in_session(
        view: &SubscriptionView,
        scope: &Scope,
        subscribed_at: Option<u64>,
        dialect: Dialect,
    ) -> Self {
        let mut body = Self { subscribed_at, ..Self::new(view, scope) };
        if dialect == Dialect::Tbmq {
            body.qos = QOS_NAMES[usize::from(view.options.qos.bits())].into();
        }
        body
    }

    fn of_client(view: &SubscriptionView, scope: &Scope, dialect: Dialect) -> Self {
        let mut body = Self::new(view, scope);
        if dialect == Dialect::Tbmq {
            body.topic_filter = scope.shown_filter(&view.filter).plain().to_owned();
            body.options["retainHandling"] =
                RETAIN_HANDLING_NAMES[usize::from(body.retain_handling)].into();
            body.subscription_id.get_or_insert(-1);
        }
        body
    }

    fn in_list(view: &SubscriptionView, scope: &Scope) -> Self {
        let subscription = Some(json!(Self::in_session(view, scope, None, Dialect::Tbmq)));
        Self { subscription, ..Self::new(view, scope) }
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
pub(super) struct ClientIdParams {
    /// Only this client.
    pub(super) client_id: Option<String>,
}

#[derive(Default, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
struct SubscriptionFilters {
    /// A substring of the client ID.
    client_id: Option<String>,
    /// A substring of the topic filter.
    topic_filter: Option<String>,
    /// The values in this and the following lists are separated by commas.
    #[param(value_type = Option<String>)]
    qos_list: AnyOf<u8>,
    #[param(value_type = Option<String>)]
    no_local_list: AnyOf<bool>,
    #[param(value_type = Option<String>)]
    retain_as_publish_list: AnyOf<bool>,
    #[param(value_type = Option<String>)]
    retain_handling_list: AnyOf<u8>,
    subscription_id: Option<u32>,
}

impl SubscriptionFilters {
    fn ignore_options(&self) -> bool {
        self.qos_list.values().is_empty()
            && self.no_local_list.values().is_empty()
            && self.retain_as_publish_list.values().is_empty()
            && self.retain_handling_list.values().is_empty()
            && self.subscription_id.is_none()
    }

    fn allow(&self, options: SubscriptionOptions) -> bool {
        self.qos_list.allows(&options.qos.bits())
            && self.no_local_list.allows(&options.no_local)
            && self.retain_as_publish_list.allows(&options.retain_as_published)
            && self.retain_handling_list.allows(&(options.retain_handling as u8))
            && self.subscription_id.is_none_or(|id| options.subscription_id == Some(id))
    }
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum SubscriptionReply {
    Page(PageData<GroupBody>),
    OfClient(Vec<SubscriptionBody>),
}

/// Lists shared groups with their members and the number of waiting messages. With `clientId`,
/// returns all subscriptions of this client instead.
#[utoipa::path(get, path = "/api/subscription", tag = "subscriptions",
    params(PageParams, ClientIdParams, GroupFilters),
    responses((status = 200, body = SubscriptionReply), (status = 400, body = ErrorBody)))]
async fn groups_or_subscriptions(
    State(api): State<Arc<Api>>,
    scope: Scope,
    Extension(dialect): Extension<Dialect>,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(client): QueryParams<ClientIdParams>,
    QueryParams(filters): QueryParams<GroupFilters>,
) -> Result<Json<SubscriptionReply>, ApiError> {
    Ok(Json(match client.client_id {
        Some(client_id) => {
            let views = api.sessions.views().subscriptions(&scope.client_id(&client_id));
            let bodies =
                views.iter().map(|view| SubscriptionBody::of_client(view, &scope, dialect));
            SubscriptionReply::OfClient(bodies.collect())
        }
        None => SubscriptionReply::Page(shares::groups(api, &scope, paging, filters).await?),
    }))
}

/// Looking up the options of every subscription is slow, so an entry has them only if necessary.
type Entry = (ClientId, TopicFilter, Option<SubscriptionOptions>);

fn by_option((.., options): &Entry, value: fn(SubscriptionOptions) -> u64) -> SortKey {
    SortKey::Number(options.map_or(0, value))
}

/// Lists subscriptions that match all filters.
#[utoipa::path(get, path = "/api/subscription/all", tag = "subscriptions",
    params(PageParams, SubscriptionFilters),
    responses((status = 200, body = PageData<SubscriptionBody>), (status = 400, body = ErrorBody)))]
async fn subscriptions(
    State(api): State<Arc<Api>>,
    scope: Scope,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(filters): QueryParams<SubscriptionFilters>,
) -> Result<Json<PageData<SubscriptionBody>>, ApiError> {
    let mut pager = Pager::<Entry>::new(
        &paging,
        &[
            ("clientId", |(client_id, ..)| SortKey::text(client_id.as_str())),
            ("topicFilter", |(_, filter, _)| SortKey::text(filter.as_str())),
            ("qos", |entry| by_option(entry, |of| of.qos.bits().into())),
            ("noLocal", |entry| by_option(entry, |of| of.no_local.into())),
            ("retainAsPublish", |entry| by_option(entry, |of| of.retain_as_published.into())),
            ("retainHandling", |entry| by_option(entry, |of| of.retain_handling as u64)),
            ("subscriptionId", |entry| {
                by_option(entry, |of| of.subscription_id.map_or(0, u64::from))
            }),
        ],
    )?;
    let sorts_by_text =
        matches!(paging.sort_property.as_deref(), None | Some("" | "clientId" | "topicFilter"));
    let needs_options = !sorts_by_text || !filters.ignore_options();
    let by_client = TextSearch::new(filters.client_id.as_deref());
    let by_filter = TextSearch::new(filters.topic_filter.as_deref());
    let page = scope.blocking(api, move |api, scope| {
        let views = api.sessions.views();
        views.each_subscription(&mut |client_id, filter| {
            let Some(own_id) = scope.own_client_id(client_id.as_str()) else { return };
            let own_filter = scope.shown_filter(&filter);
            let texts = [own_id, own_filter.as_str()];
            if pager.matches_search(&texts)
                && by_client.matches(&[own_id])
                && by_filter.matches(&[own_filter.as_str()])
            {
                let view = needs_options.then(|| views.subscription(&client_id, &filter));
                let options = view.flatten().map(|view| view.options);
                if options.is_none_or(|options| filters.allow(options)) {
                    pager.push(entry_name(&texts), (client_id, filter, options));
                }
            }
        });
        pager.finish().filter_map(|(client_id, filter, _)| {
            views
                .subscription(&client_id, &filter)
                .map(|view| SubscriptionBody::in_list(&view, scope))
        })
    });
    Ok(Json(page.await?))
}
