//! The queue or exchange whose messages a path refers to.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use hyper::StatusCode;
use percent_encoding::percent_decode_str;
use warren_server::{ControlError, MessageSource, QueueName};

use crate::api::queues::require_queue;
use crate::http::{Api, ApiError, Caller};

/// Reads `/api/{queues or exchanges}/{vhost}/{name}/{subject}/{item}` or `/api/undeliverable/{vhost}/{subject}`, for
/// a user with access to the vhost.
pub(super) struct Source {
    pub(super) caller: Caller,
    pub(super) name: QueueName,
    /// Empty if the path has none.
    pub(super) item: String,
}

impl FromRequestParts<Api> for Source {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, ApiError> {
        let caller = Caller::from_request_parts(parts, api).await?;
        let mut path = parts
            .uri
            .path()
            .split('/')
            .skip(3)
            .map(|part| percent_decode_str(part).decode_utf8_lossy().into_owned());
        let [vhost, queue, subject, item] = std::array::from_fn(|_| path.next().unwrap_or_default());
        if parts.uri.path().starts_with("/api/undeliverable/") {
            caller.require_access(&vhost)?;
            let source =
                if queue == "messages" { MessageSource::Undeliverable } else { MessageSource::AtLeastOnce };
            return Ok(Self { caller, name: QueueName::of_vhost(&vhost, source), item });
        }
        let source = match subject.as_str() {
            "delayed" => MessageSource::Delayed,
            "transactions" => MessageSource::Transactions,
            _ => MessageSource::Queue,
        };
        if source == MessageSource::Queue {
            require_queue(&caller, &vhost, &queue)?;
        } else {
            caller.require_access(&vhost)?;
        }
        Ok(Self { caller, name: QueueName { vhost, queue, source }, item })
    }
}

impl Source {
    /// Converts an error. A missing permission for a queue is 401 as in RabbitMQ, for an exchange 403.
    pub(super) fn error(&self, error: ControlError) -> ApiError {
        match error {
            ControlError::Refused(reason) if self.name.source != MessageSource::Queue => {
                ApiError::new(StatusCode::FORBIDDEN, "forbidden", reason)
            }
            other => other.into(),
        }
    }
}
