//! Headers exchanges (AMQP 0-9-1, section 3.1.3.4): compares binding arguments with message headers. For
//! `x-match` see <https://www.rabbitmq.com/docs/exchanges#headers>.

use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::table::{self, Field};

use crate::arguments::{erlang_term, type_name};
use crate::maps::{Map, PersistentSortedMap};

use super::{BindingRef, HopSet, Steps};

/// Number of headers up to which a message's headers are searched linearly.
const SCANNED_HEADERS_MAX: usize = 16;

/// The bindings of a headers exchange, by their encoded arguments.
#[derive(Clone, Debug, Default)]
pub(crate) struct Headers {
    groups: PersistentSortedMap<Box<[u8]>, ConditionGroup>,
    /// The sum of [`condition_steps`] over all groups.
    steps_max: usize,
}

/// All bindings with the same arguments.
#[derive(Clone, Debug)]
struct ConditionGroup {
    mode: MatchMode,
    hops: HopSet,
}

/// The headers of a message, searchable by name.
enum MessageHeaders<'a> {
    Few(Vec<Field<'a>>),
    Many(Map<&'a [u8], Field<'a>>),
}

/// Checks the arguments of a binding from a headers exchange.
///
/// # Errors
/// 406 if `x-match` is invalid.
pub(crate) fn validate(arguments: &FieldTable) -> Result<(), AmqpError> {
    let text = match arguments.inner().get("x-match") {
        None => return Ok(()),
        Some(AMQPValue::LongString(mode)) if MatchMode::from_name(mode.as_bytes()).is_some() => return Ok(()),
        Some(value @ AMQPValue::LongString(_)) => format!(
            "Invalid x-match field value {}; expected all, any, all-with-x, or any-with-x",
            erlang_term(value)
        ),
        Some(value) => format!(
            "Invalid x-match field type {} (value {}); expected longstr",
            type_name(value),
            erlang_term(value)
        ),
    };
    Err(precondition_failed(text))
}

impl Headers {
    pub(crate) fn add(&mut self, binding: BindingRef<'_>) {
        self.steps_max += self.steps_of_new(binding.arguments);
        let mut hops = self.groups.get(binding.arguments).map(|group| group.hops.clone()).unwrap_or_default();
        hops.add(binding.hop);
        let group = ConditionGroup { mode: MatchMode::of(binding.arguments), hops };
        self.groups.insert_mut(binding.arguments.into(), group);
    }

    pub(crate) fn remove(&mut self, binding: BindingRef<'_>) {
        let Some(group) = self.groups.get_mut(binding.arguments) else { return };
        group.hops.remove(binding.hop);
        if group.hops.is_empty() {
            self.groups.remove_mut(binding.arguments);
            self.steps_max -= condition_steps(binding.arguments);
        }
    }

    pub(crate) fn steps_max(&self) -> usize {
        self.steps_max
    }

    pub(crate) fn steps_of_new(&self, arguments: &[u8]) -> usize {
        if self.groups.contains_key(arguments) { 0 } else { condition_steps(arguments) }
    }

    /// Calls `visitor` for the hops of every condition that the headers match. `headers` is empty if the
    /// message has none.
    pub(crate) fn visit(&self, headers: &[u8], steps: &Steps, visitor: impl FnMut(&HopSet)) {
        if self.groups.is_empty() {
            return;
        }
        let headers = MessageHeaders::new(headers);
        if !steps.take(headers.len()) {
            return;
        }
        let groups = self.groups.iter().take_while(|_| steps.take(1));
        let matching =
            groups.filter(|(arguments, group)| headers.match_condition(arguments, group.mode, steps));
        matching.map(|(_, group)| &group.hops).for_each(visitor);
    }

    pub(crate) fn hop_sets(&self) -> impl Iterator<Item = &HopSet> {
        self.groups.values().map(|group| &group.hops)
    }
}

impl<'a> MessageHeaders<'a> {
    /// Reads the headers up to the first damaged one. The first of several headers with one name counts.
    fn new(raw: &'a [u8]) -> Self {
        let mut few = Vec::new();
        let mut fields = table::fields(raw).map_while(Result::ok);
        few.extend(fields.by_ref().take(SCANNED_HEADERS_MAX));
        let Some(next) = fields.next() else { return Self::Few(few) };
        let mut many = Map::default();
        for field in few.into_iter().chain([next]).chain(fields) {
            many.entry(field.name).or_insert(field);
        }
        Self::Many(many)
    }

    fn len(&self) -> usize {
        match self {
            Self::Few(fields) => fields.len(),
            Self::Many(fields) => fields.len(),
        }
    }

    fn find(&self, name: &[u8]) -> Option<&Field<'a>> {
        match self {
            Self::Few(fields) => fields.iter().find(|field| field.name == name),
            Self::Many(fields) => fields.get(name),
        }
    }

    /// Whether the headers match the arguments of a binding.
    fn match_condition(&self, arguments: &[u8], mode: MatchMode, steps: &Steps) -> bool {
        let mut expected = table::fields(arguments)
            .map_while(Result::ok)
            .filter(|field| field.name != b"x-match")
            .filter(|field| mode.with_x || !field.name.starts_with(b"x-"));
        let is_match = |expected: Field<'_>| {
            let found = self.find(expected.name);
            steps.take(1 + found.map_or(0, |found| comparison_steps(&expected, found)))
                && found.is_some_and(|found| is_equal(&expected, found))
        };
        if mode.matches_any { expected.any(is_match) } else { expected.all(is_match) }
    }
}

/// Returns the most steps that comparing a message with the arguments of a binding can take.
fn condition_steps(arguments: &[u8]) -> usize {
    let fields = table::fields(arguments).map_while(Result::ok).filter(|field| field.name != b"x-match");
    1 + fields.map(|field| 1 + comparison_steps(&field, &field)).sum::<usize>()
}

/// Returns the additional steps for comparing large values. Nested values must be decoded first.
fn comparison_steps(expected: &Field<'_>, found: &Field<'_>) -> usize {
    let bytes = expected.value.len().min(found.value.len());
    if matches!(expected.kind, b'A' | b'F') { bytes } else { bytes / 256 }
}

/// Whether a header has the value that a binding expects. As in RabbitMQ, all integer types are equal, and so
/// are both string types and both floating-point types. An expected value without a type matches every value.
fn is_equal(expected: &Field<'_>, found: &Field<'_>) -> bool {
    if expected.kind == b'V' {
        true
    } else if let Some(number) = integer(expected) {
        integer(found) == Some(number)
    } else if let Some(number) = float(expected) {
        float(found) == Some(number)
    } else if let Some(bytes) = expected.as_bytes() {
        found.as_bytes() == Some(bytes)
    } else {
        expected.kind == found.kind
            && expected.to_value().is_some_and(|value| found.to_value() == Some(value))
    }
}

/// A timestamp counts as an integer.
fn integer(field: &Field<'_>) -> Option<i64> {
    if field.kind == b'T' {
        return Some(i64::from_be_bytes(field.value.try_into().ok()?));
    }
    field.as_i64()
}

fn float(field: &Field<'_>) -> Option<f64> {
    match field.kind {
        b'f' => Some(f64::from(f32::from_be_bytes(field.value.try_into().ok()?))),
        b'd' => Some(f64::from_be_bytes(field.value.try_into().ok()?)),
        _ => None,
    }
}

/// The value of `x-match`.
#[derive(Clone, Copy, Debug)]
struct MatchMode {
    /// One matching header is enough.
    matches_any: bool,
    /// Headers whose names begin with `x-` count too.
    with_x: bool,
}

impl MatchMode {
    /// Returns the mode in the arguments of a binding.
    fn of(arguments: &[u8]) -> Self {
        table::find(arguments, b"x-match")
            .and_then(|field| Self::from_name(field.as_bytes()?))
            .unwrap_or(Self { matches_any: false, with_x: false })
    }

    fn from_name(name: &[u8]) -> Option<Self> {
        match name {
            b"all" => Some(Self { matches_any: false, with_x: false }),
            b"any" => Some(Self { matches_any: true, with_x: false }),
            b"all-with-x" => Some(Self { matches_any: false, with_x: true }),
            b"any-with-x" => Some(Self { matches_any: true, with_x: true }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use amq_protocol::types::{FieldArray, LongString};

    use crate::exchange::{ExchangeSlot, Hop};
    use crate::ids::{QueueId, TargetQueue};

    use super::*;

    type Pairs<'a> = &'a [(&'a str, AMQPValue)];

    fn raw(pairs: Pairs<'_>) -> Vec<u8> {
        table::from_field_table(&field_table(pairs))
    }

    fn field_table(pairs: Pairs<'_>) -> FieldTable {
        let mut table = FieldTable::default();
        for (name, value) in pairs {
            table.insert((*name).into(), value.clone());
        }
        table
    }

    fn int(number: i32) -> AMQPValue {
        AMQPValue::LongInt(number)
    }

    fn string(text: &str) -> AMQPValue {
        AMQPValue::LongString(LongString::from(text))
    }

    fn messages() -> Vec<(&'static str, Vec<u8>)> {
        let long = AMQPValue::LongLongInt(1);
        vec![
            ("none", Vec::new()),
            ("a", raw(&[("a", int(1))])),
            ("a-long", raw(&[("a", long)])),
            ("a-str", raw(&[("a", string("1"))])),
            ("a-float", raw(&[("a", AMQPValue::Double(1.0))])),
            ("ab", raw(&[("a", int(1)), ("b", int(2))])),
            ("ab-x", raw(&[("a", int(1)), ("b", int(2)), ("x-c", int(3))])),
            ("a-wrong", raw(&[("a", int(9))])),
            ("b", raw(&[("b", int(2))])),
            ("x", raw(&[("x-c", int(3))])),
            ("a-void", raw(&[("a", AMQPValue::Void)])),
        ]
    }

    fn is_match(arguments: &[u8], headers: &[u8]) -> bool {
        MessageHeaders::new(headers).match_condition(arguments, MatchMode::of(arguments), &Steps::new(0))
    }

    fn matching(pairs: Pairs<'_>) -> String {
        let (arguments, all) = (raw(pairs), messages());
        let matching = all.iter().filter(|(_, headers)| is_match(&arguments, headers));
        matching.map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn conditions_match_as_in_rabbitmq() {
        let mode = |name: &str| ("x-match", string(name));
        let (a, b, c) = (("a", int(1)), ("b", int(2)), ("x-c", int(3)));
        let all = "none a a-long a-str a-float ab ab-x a-wrong b x a-void";
        assert_eq!(matching(&[mode("all"), a.clone(), b.clone()]), "ab ab-x");
        assert_eq!(matching(&[mode("any"), a.clone(), b.clone()]), "a a-long ab ab-x b");
        assert_eq!(matching(&[a.clone(), b]), "ab ab-x");
        assert_eq!(matching(&[mode("all"), a.clone(), c.clone()]), "a a-long ab ab-x");
        assert_eq!(matching(&[mode("all-with-x"), a, c.clone()]), "ab-x");
        assert_eq!(matching(&[mode("any"), c.clone()]), "");
        assert_eq!(matching(&[mode("any-with-x"), c]), "ab-x x");
        assert_eq!(matching(&[]), all);
        assert_eq!(matching(&[mode("any")]), "");
        assert_eq!(matching(&[mode("all")]), all);
        assert_eq!(matching(&[("a", AMQPValue::Void)]), "a a-long a-str a-float ab ab-x a-wrong a-void");
    }

    #[test]
    fn nested_values_are_compared_completely() {
        let array = |last| AMQPValue::FieldArray(FieldArray::from(vec![int(1), int(last)]));
        let arguments = raw(&[("a", array(2))]);
        assert!(is_match(&arguments, &raw(&[("a", array(2))])));
        assert!(!is_match(&arguments, &raw(&[("a", array(3))])));
    }

    #[test]
    fn damaged_headers_do_not_match() {
        assert!(!is_match(&raw(&[("a", int(1))]), &[1, b'a', b'I', 0]));
    }

    #[test]
    fn the_first_of_several_headers_with_one_name_counts() {
        for more in [0, 2 * SCANNED_HEADERS_MAX] {
            let others: Vec<_> = (0..more).map(|index| (format!("h{index}"), int(0))).collect();
            let others: Vec<_> = others.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
            let headers =
                [raw(&[("a", int(1))]), raw(&others), raw(&[("a", int(2)), ("b", int(3))])].concat();
            assert!(is_match(&raw(&[("a", int(1)), ("b", int(3))]), &headers));
            assert!(!is_match(&raw(&[("a", int(2))]), &headers));
        }
    }

    #[test]
    fn work_is_limited_by_the_number_of_compared_headers() {
        let names: Vec<_> = (0..1000).map(|index| format!("h{index}")).collect();
        let all: Vec<_> = names.iter().map(|name| (name.as_str(), int(1))).collect();
        let hop = Hop::Exchange(ExchangeSlot(0));
        let mut headers = Headers::default();
        for index in 0..10 {
            let arguments = raw(&[&all[..], &[("other", int(index))]].concat());
            headers.add(BindingRef { key: "", arguments: &arguments, hop });
        }
        let steps = Steps::new(20_000);
        headers.visit(&raw(&all), &steps, |_| panic!("the header 'other' is missing"));
        // Each message header is read once and compared with each binding once.
        assert!((11_000..12_000).contains(&steps.taken()), "{}", steps.taken());
        let steps = Steps::new(5_000);
        headers.visit(&raw(&all), &steps, |_| {});
        assert!(steps.is_exceeded());
    }

    #[test]
    fn bindings_with_the_same_arguments_share_a_condition() {
        let hop = |id| {
            Hop::Queue(TargetQueue {
                id: QueueId(id),
                shard: 0,
                durable: false,
                drops_duplicates: false,
                is_best_effort: false,
            })
        };
        let arguments = raw(&[("a", int(1))]);
        let binding = |id| BindingRef { key: "", arguments: &arguments, hop: hop(id) };
        let mut headers = Headers::default();
        headers.add(binding(1));
        headers.add(binding(2));
        assert_eq!(headers.groups.size(), 1);
        headers.remove(binding(1));
        let mut found = Vec::new();
        headers.visit(&arguments, &Steps::new(0), |hop_set| hop_set.for_each(|hop| found.push(hop)));
        assert_eq!(found, [hop(2)]);
        headers.remove(binding(2));
        assert!(headers.groups.is_empty());
    }

    #[test]
    fn an_invalid_match_mode_is_rejected() {
        let text = |value| validate(&field_table(&[("x-match", value)])).err().map(|error| error.text);
        let value = "Invalid x-match field value <<\"some\">>; expected all, any, all-with-x, or any-with-x";
        assert_eq!(text(string("some")).as_deref(), Some(value));
        let kind = "Invalid x-match field type signedint (value 5); expected longstr";
        assert_eq!(text(int(5)).as_deref(), Some(kind));
        assert_eq!(text(string("any-with-x")), None);
    }
}
