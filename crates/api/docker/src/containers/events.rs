//! `GET /events`.

use axum::response::Response;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, future, stream};
use gantry_env::{Env, System};
use gantry_model::{EngineEvent, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::WatchEventsRequest;

use crate::backend::Scope;
use crate::error::{Error, Result};
use crate::filter::{EVENT_KEYS, EventFilters};
use crate::request::Request;
use crate::{render, response, scoped, time};

type Events = BoxStream<'static, Result<EngineEvent>>;

/// The head is sent once the events are watched, so a client misses nothing that it does afterwards.
pub(super) async fn events(request: Request) -> Result<Response> {
    let filters = request.query.filters(EVENT_KEYS)?.pairs();
    let [since, until] = ["since", "until"].map(|name| {
        let text = request.query.get(name);
        text.map(|text| time::parse(text, System.now())).transpose()
    });
    let since = since?;
    let until = until?;
    if since.zip(until).is_some_and(|(since, until)| since > until) {
        return Err(Error::invalid("since must not be later than until"));
    }
    let watch = WatchEventsRequest {
        filters,
        only_past: false,
        only_new: since.is_none() && until.is_none(),
        since_ms: since.map(|since| since.0),
        until_ms: until.map(|until| until.0),
    };
    let events = match request.backend.scope {
        Scope::Node => of_node(&request, watch).await?,
        Scope::Namespace(_) => of_namespace(&request, watch).await?,
    };
    let lines = events.map_ok(|event| response::line(&render::event(&event)));
    Ok(response::stream("application/json", lines))
}

async fn of_node(request: &Request, watch: WatchEventsRequest) -> Result<Events> {
    let batches = request.engine().watch_events(watch).await?.into_inner();
    let events = batches.map_err(Error::from).map_ok(|batch| {
        let events = batch.items.into_iter();
        stream::iter(events.map(|event| EngineEvent::from_proto(event).map_err(Error::from)))
    });
    Ok(events.try_flatten().boxed())
}

async fn of_namespace(request: &Request, watch: WatchEventsRequest) -> Result<Events> {
    let filters = EventFilters::parse(&watch.filters)?;
    let since = Timestamp(watch.since_ms.unwrap_or(0));
    let until = watch.until_ms.map(Timestamp);
    let end = async move {
        match until {
            Some(until) => tokio::time::sleep(until.since(System.now()).to_std()).await,
            None => future::pending().await,
        }
    };
    let period = since..=until.unwrap_or(Timestamp(u64::MAX));
    let is_past = |event: &EngineEvent| period.contains(&event.at) && filters.matches(event);
    let (past, events) = scoped::events(&request.backend, (!watch.only_new).then_some(is_past)).await?;
    let events = events.try_filter(move |event| future::ready(event.at >= since && filters.matches(event)));
    Ok(stream::iter(past).map(Ok).chain(events.take_until(end)).boxed())
}
