//! Requests to other nodes, such as for their statistics or to close a connection.
//!
//! Each kind of request is a type that implements [`Request`], in the module that needs it. [`Shared::ask`]
//! and [`Shared::ask_all`] send it, and the other node finds the code that answers it in its [`Handlers`].
//!
//! A request travels as the JSON object `{"NAME": request}`, because nodes of different versions must
//! understand each other. Add fields with defaults, and never rename a field or a request.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use warren_broker::ids::NodeId;

use super::current_topology::CurrentTopology;
use super::shared::Shared;

/// A request that one node sends to another.
pub trait Request: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Identifies the request on the wire. A node rejects a name that it does not know.
    const NAME: &'static str;
    type Response: Serialize + DeserializeOwned + Send + 'static;
    /// The part of the node that the answer needs, such as [`Shared`].
    type Responder: Send + Sync + 'static;

    /// Runs on the node that was asked.
    fn answer(self, responder: &Arc<Self::Responder>) -> impl Future<Output = Self::Response> + Send;
}

/// Why a request has no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AskError {
    /// The node is down or too slow, or its response cannot be read. It may have executed the request.
    NoResponse(String),
    /// The node is overloaded, or runs a version that does not know the request.
    Rejected(Rejection),
    /// This node is stopping.
    Stopping,
}

/// A node's refusal to execute a request.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Rejection {
    pub reason: String,
    /// The same request may succeed later.
    pub is_temporary: bool,
}

impl Rejection {
    pub fn permanent(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_temporary: false }
    }

    pub fn temporary(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_temporary: true }
    }
}

/// The wire format of a response.
#[derive(Deserialize, Serialize)]
enum Reply<T> {
    Answered(T),
    /// The cluster's manager sends this for every request that it cannot pass to a handler.
    Rejected(Rejection),
}

/// The encoded response of a node, or the reason why none has arrived.
pub type EncodedResponse = Result<Bytes, String>;

impl Shared {
    /// Sends a request to another node, and waits up to ten seconds for its response.
    pub async fn ask<R: Request>(&self, node: NodeId, request: &R) -> Result<R::Response, AskError> {
        let Some(cluster) = &self.cluster else {
            return Err(AskError::NoResponse("this node belongs to no cluster".to_owned()));
        };
        tokio::select! {
            biased;
            Ok(response) = cluster.other_nodes().request(node, encode_request(request)) => {
                decode_response::<R>(response)
            }
            () = self.shutdown.begun() => Err(AskError::Stopping),
        }
    }

    /// Sends a request to all other nodes at once, and waits up to one second for their responses.
    pub async fn ask_all<R: Request>(&self, request: &R) -> Vec<(NodeId, Result<R::Response, AskError>)> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let responses = cluster.other_nodes().request_all(encode_request(request)).await.unwrap_or_default();
        responses.into_iter().map(|(node, response)| (node, decode_response::<R>(response))).collect()
    }

    /// Returns whether at least one other node answers a question with yes.
    pub async fn any_node_confirms(&self, question: &impl Request<Response = bool>) -> bool {
        self.ask_all(question).await.iter().any(|(_, answer)| *answer == Ok(true))
    }
}

pub fn encode_request<R: Request>(request: &R) -> Bytes {
    to_json(&BTreeMap::from([(R::NAME, request)]))
}

pub fn decode_response<R: Request>(response: EncodedResponse) -> Result<R::Response, AskError> {
    match serde_json::from_slice(&response.map_err(AskError::NoResponse)?) {
        Ok(Reply::Answered(response)) => Ok(response),
        Ok(Reply::Rejected(rejection)) => Err(AskError::Rejected(rejection)),
        Err(_) => Err(AskError::NoResponse("unknown response; the node runs another version".to_owned())),
    }
}

fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}

/// The work that results in an encoded response.
type Answer = Pin<Box<dyn Future<Output = Bytes> + Send>>;
/// Returns `None` if it cannot decode the request.
type Handler = Box<dyn Fn(&RawValue) -> Option<Answer> + Send + Sync>;

/// The requests that this node answers, by their names.
#[derive(Default)]
pub struct Handlers(BTreeMap<&'static str, Handler>);

impl Handlers {
    /// Lets other nodes send requests of the type `R`.
    pub fn add<R: Request>(&mut self, responder: &Arc<R::Responder>) {
        self.insert(R::NAME, handler::<R>(responder));
    }

    /// Like [`Self::add`], for a request that goes through many objects; see [`CurrentTopology::run_aside`].
    pub fn add_aside<R: Request>(&mut self, responder: &Arc<R::Responder>, topology: &Arc<CurrentTopology>) {
        let (inner, topology) = (handler::<R>(responder), Arc::clone(topology));
        let aside = move |request: &RawValue| -> Option<Answer> {
            let (answer, topology) = (inner(request)?, Arc::clone(&topology));
            Some(Box::pin(async move { topology.run_aside(answer).await }))
        };
        self.insert(R::NAME, Box::new(aside));
    }

    fn insert(&mut self, name: &'static str, handler: Handler) {
        let replaced = self.0.insert(name, handler);
        assert!(replaced.is_none(), "two requests have the name {name}");
    }

    /// Answers an encoded request. Returns `None` if this version knows no such request.
    pub async fn answer(&self, request: &[u8]) -> Option<Bytes> {
        let mut envelope: BTreeMap<&str, &RawValue> = serde_json::from_slice(request).ok()?;
        let (name, request) = envelope.pop_first()?;
        let answer = self.0.get(name)?(request)?;
        Some(answer.await)
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn names(&self) -> Vec<&'static str> {
        self.0.keys().copied().collect()
    }
}

fn handler<R: Request>(responder: &Arc<R::Responder>) -> Handler {
    let responder = Arc::clone(responder);
    Box::new(move |request| {
        let request: R = serde_json::from_str(request.get()).ok()?;
        let responder = Arc::clone(&responder);
        Some(Box::pin(async move { to_json(&Reply::Answered(request.answer(&responder).await)) }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Deserialize, Serialize)]
    struct Add {
        amount: u32,
    }

    impl Request for Add {
        const NAME: &'static str = "add";
        type Response = u32;
        type Responder = u32;

        async fn answer(self, base: &Arc<u32>) -> u32 {
            **base + self.amount
        }
    }

    fn handlers() -> Handlers {
        let mut handlers = Handlers::default();
        handlers.add::<Add>(&Arc::new(40));
        handlers
    }

    #[tokio::test]
    async fn requests_and_responses_keep_their_wire_format() {
        let request = encode_request(&Add { amount: 2 });
        assert_eq!(request, r#"{"add":{"amount":2}}"#);
        let response = handlers().answer(&request).await.unwrap();
        assert_eq!(response, r#"{"Answered":42}"#);
        assert_eq!(decode_response::<Add>(Ok(response)), Ok(42));
    }

    #[tokio::test]
    async fn a_later_version_may_add_fields_but_its_new_requests_are_unknown() {
        assert!(handlers().answer(br#"{"add":{"amount":2,"twice":false}}"#).await.is_some());
        for request in
            [r#"{"subtract":{"amount":2}}"#, r#"{"add":{"amount":"2"}}"#, r#""add""#, "{}", "{", ""]
        {
            assert_eq!(handlers().answer(request.as_bytes()).await, None, "{request}");
        }
    }
}
