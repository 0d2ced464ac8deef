//! The header `x-delivery-count`: how often a message was requeued (RabbitMQ: Quorum Queues, Poison Message
//! Handling).

use warren_protocol::properties;

const X_DELIVERY_COUNT: &[u8] = b"x-delivery-count";

/// Returns a content header payload with `x-delivery-count`, replacing a header of that name. Returns `None`
/// if the message was never requeued, or its header is damaged, and the old payload can be used.
#[inline]
#[must_use]
pub fn header_with_count(header: &[u8], requeues: u32) -> Option<Vec<u8>> {
    if requeues == 0 { None } else { rewrite_header(header, requeues) }
}

#[cold]
fn rewrite_header(header: &[u8], requeues: u32) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    properties::with_integer_header(header, X_DELIVERY_COUNT, requeues.into(), &mut out).map(|()| out)
}

#[cfg(test)]
mod tests {
    use amq_protocol::types::AMQPValue;
    use warren_protocol::properties::Properties;
    use warren_protocol::table;

    use super::*;

    fn headers(payload: &[u8]) -> Vec<(Vec<u8>, AMQPValue)> {
        let headers = Properties::parse(payload).unwrap().headers.unwrap();
        let fields = table::fields(headers).map(Result::unwrap);
        fields.map(|field| (field.name.to_vec(), field.to_value().unwrap())).collect()
    }

    #[test]
    fn the_count_is_added_to_existing_headers() {
        let without_headers = properties::encode_header(7, &Properties::default());
        let count = |count| (X_DELIVERY_COUNT.to_vec(), AMQPValue::LongLongInt(count));
        assert_eq!(headers(&rewrite_header(&without_headers, 1).unwrap()), [count(1)]);

        let mut existing = Vec::new();
        table::put_field(&mut existing, X_DELIVERY_COUNT, &AMQPValue::LongInt(99));
        table::put_field(&mut existing, b"mine", &AMQPValue::LongInt(5));
        let with_headers =
            Properties { headers: Some(&existing), expiration: Some(b"60"), ..Properties::default() };
        let rewritten = rewrite_header(&properties::encode_header(7, &with_headers), 70_000).unwrap();
        assert_eq!(headers(&rewritten), [(b"mine".to_vec(), AMQPValue::LongInt(5)), count(70_000)]);
        assert_eq!(Properties::parse(&rewritten).unwrap().expiration, Some(&b"60"[..]));
        assert_eq!(properties::body_size(&rewritten), Some(7));
        assert_eq!((header_with_count(b"damaged", 1), header_with_count(&without_headers, 0)), (None, None));
    }
}
