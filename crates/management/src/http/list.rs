//! Lists with filters, sorting, pages and selected columns.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::convert::Infallible;

use axum::extract::{FromRequestParts, Query};
use axum::response::Response;
use hyper::StatusCode;
use hyper::http::request::Parts;
use serde::Serialize;
use serde_json::Value;

use super::error::{ApiError, ApiResult};
use super::pattern::NamePattern;
use super::select::Fields;
use super::{reply, select};

/// Default and maximum number of objects on a page.
const PAGE_SIZE: usize = 100;
const PAGE_SIZE_MAX: usize = 500;
/// Typical size of one object in JSON.
const ROW_CAPACITY_BYTES: usize = 1280;

/// The query parameters of a request.
#[derive(Clone, Debug, Default)]
pub struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// Returns a parameter by name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns whether a parameter is `true`.
    #[must_use]
    pub fn is_set(&self, name: &str) -> bool {
        self.get(name) == Some("true")
    }

    /// Returns whether each parameter has one of these names, and is `true` or `false`.
    #[must_use]
    pub fn are_flags_among(&self, names: &[&str]) -> bool {
        self.0
            .iter()
            .all(|(name, value)| names.contains(&name.as_str()) && matches!(value.as_str(), "true" | "false"))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Parameters {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Query::try_from_uri(&parts.uri).map_or_else(|_| Self::default(), |Query(pairs)| Self(pairs)))
    }
}

/// The filter, order, page and columns of a list.
#[derive(Debug, Default)]
pub struct ListQuery {
    /// All query parameters of the request.
    pub parameters: Parameters,
    page: Option<Page>,
    columns: Option<Fields>,
    /// Another field in which the filter for names searches.
    second_name: Option<&'static str>,
}

#[derive(Debug)]
struct Page {
    number: usize,
    size: usize,
    names: NameFilter,
}

/// Filters objects by name.
#[derive(Debug)]
enum NameFilter {
    All,
    None,
    /// Names that contain this text, ignoring case.
    Contains(String),
    Matches(Box<NamePattern>),
}

/// The selected items of a list.
pub struct List<T> {
    pub items: Vec<T>,
    total: usize,
    filtered: usize,
}

impl<T> List<T> {
    /// Replaces the items, and keeps the counts.
    pub fn with_items<U>(self, items: Vec<U>) -> List<U> {
        List { items, total: self.total, filtered: self.filtered }
    }
}

impl ListQuery {
    /// Parses the query parameters.
    ///
    /// # Errors
    /// 400 if the page parameters are invalid.
    pub fn new(parameters: Parameters) -> Result<Self, ApiError> {
        let columns = parameters.get("columns").map(|columns| Fields::new(columns.split(',').map(str::trim)));
        Ok(Self { page: Page::new(&parameters)?, columns, parameters, second_name: None })
    }

    /// Responds with a list. `items` must be in the default order.
    ///
    /// # Errors
    /// 400 if the page does not exist.
    pub fn reply<T: Serialize>(&self, items: Vec<T>) -> ApiResult {
        Ok(self.reply_with(self.apply(items)?))
    }

    /// Makes the filter for names search another field too.
    #[must_use]
    pub fn with_second_name(self, field: &'static str) -> Self {
        Self { second_name: Some(field), ..self }
    }

    /// Responds with the result of [`Self::apply`].
    #[must_use]
    pub fn reply_with<T: Serialize>(&self, List { items, total, filtered }: List<T>) -> Response {
        let mut out = Vec::with_capacity(64 + items.len() * ROW_CAPACITY_BYTES);
        if self.page.is_some() {
            let head = format!(r#"{{"filtered_count":{filtered},"item_count":{},"items":"#, items.len());
            out.extend_from_slice(head.as_bytes());
        }
        out.push(b'[');
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            self.write_item(item, &mut out);
        }
        out.push(b']');
        if let Some(Page { number, size, .. }) = &self.page {
            let pages = filtered.div_ceil(*size);
            let tail = format!(
                r#","page":{number},"page_count":{pages},"page_size":{size},"total_count":{total}}}"#
            );
            out.extend_from_slice(tail.as_bytes());
        }
        reply::json_text(StatusCode::OK, out.into())
    }

    /// Filters, sorts and cuts `items`. Their `name` and the sort field must be set; expensive fields may be
    /// added to the result.
    ///
    /// # Errors
    /// 400 if the page does not exist or filtering the names takes too long.
    pub fn apply<T: Serialize>(&self, items: Vec<T>) -> Result<List<T>, ApiError> {
        self.apply_with(
            items,
            |item, field| text_of(item, field).map(Cow::Owned),
            |items| match self.sort_field() {
                Some(field) => sorted(items, field),
                None => items,
            },
        )
    }

    /// Like [`Self::apply`], for items that need not be turned into JSON first. `text_of` returns a field in which the
    /// filter searches, and `sort` sorts the filtered items.
    ///
    /// # Errors
    /// Like [`Self::apply`].
    pub fn apply_with<T>(
        &self,
        mut items: Vec<T>,
        text_of: impl for<'t> Fn(&'t T, &str) -> Option<Cow<'t, str>>,
        sort: impl FnOnce(Vec<T>) -> Vec<T>,
    ) -> Result<List<T>, ApiError> {
        let total = items.len();
        if let Some(page) = &self.page {
            page.names.retain(&mut items, self.second_name, text_of)?;
        }
        items = sort(items);
        if self.parameters.is_set("sort_reverse") {
            items.reverse();
        }
        let filtered = items.len();
        if let Some(page) = &self.page {
            items = page.slice(items)?;
        }
        Ok(List { items, total, filtered })
    }

    #[must_use]
    pub fn sort_field(&self) -> Option<&str> {
        self.parameters.get("sort").filter(|field| !field.is_empty())
    }

    /// Responds with one object and its selected columns.
    pub fn reply_one<T: Serialize>(&self, item: &T) -> Response {
        let mut out = Vec::new();
        self.write_item(item, &mut out);
        reply::json_text(StatusCode::OK, out.into())
    }

    fn write_item<T: Serialize>(&self, item: &T, out: &mut Vec<u8>) {
        let from = out.len();
        let written = match &self.columns {
            Some(columns) => select::write(item, columns, out),
            None => serde_json::to_writer(&mut *out, item),
        };
        if let Err(error) = written {
            tracing::error!(%error, "cannot serialize an object as JSON");
            out.truncate(from);
            out.extend_from_slice(b"null");
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for ListQuery {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Ok(parameters) = Parameters::from_request_parts(parts, state).await;
        Self::new(parameters)
    }
}

impl Page {
    fn new(parameters: &Parameters) -> Result<Option<Self>, ApiError> {
        let Some(number) = parameters.get("page") else { return Ok(None) };
        let number = parse_number(number)?;
        let size = parameters.get("page_size").map_or(Ok(PAGE_SIZE as i64), parse_number)?;
        let in_range = |number: i64| usize::try_from(number).ok().filter(|number| *number > 0);
        match (in_range(number), in_range(size).filter(|size| *size <= PAGE_SIZE_MAX)) {
            (Some(number), Some(size)) => Ok(Some(Self { number, size, names: NameFilter::new(parameters) })),
            _ => Err(ApiError::new(
                StatusCode::BAD_REQUEST,
                "invalid_pagination_parameters",
                format!("Invalid pagination parameters: page number {number}, page size {size}"),
            )),
        }
    }

    fn slice<T>(&self, items: Vec<T>) -> Result<Vec<T>, ApiError> {
        let length = items.len();
        let from = (self.number - 1).saturating_mul(self.size);
        if from >= length && self.number > 1 {
            let (number, size) = (self.number, self.size);
            return Err(ApiError::new(
                StatusCode::BAD_REQUEST,
                "page_out_of_range",
                format!("Page out of range, page: {number} page size: {size}, len: {length}"),
            ));
        }
        Ok(items.into_iter().skip(from).take(self.size).collect())
    }
}

fn parse_number(text: &str) -> Result<i64, ApiError> {
    text.parse().map_err(|_| ApiError::bad_request("Pagination parameters are invalid"))
}

impl NameFilter {
    fn new(parameters: &Parameters) -> Self {
        let Some(name) = parameters.get("name").filter(|name| !name.is_empty()) else { return Self::All };
        if !parameters.is_set("use_regex") {
            return Self::Contains(name.to_lowercase());
        }
        let pattern = NamePattern::case_insensitive(name);
        pattern.map_or(Self::None, |pattern| Self::Matches(Box::new(pattern)))
    }

    fn retain<T>(
        &self,
        items: &mut Vec<T>,
        second_name: Option<&str>,
        text_of: impl for<'t> Fn(&'t T, &str) -> Option<Cow<'t, str>>,
    ) -> Result<(), ApiError> {
        match self {
            Self::All => {}
            Self::None => items.clear(),
            Self::Contains(part) => {
                let contains = |item: &T, field| {
                    text_of(item, field).is_some_and(|name| name.to_lowercase().contains(part))
                };
                items.retain(|item| {
                    contains(item, "name") || second_name.is_some_and(|field| contains(item, field))
                });
            }
            Self::Matches(pattern) => pattern.retain(items, |item| text_of(item, "name"))?,
        }
        Ok(())
    }
}

fn text_of(item: &impl Serialize, field: &str) -> Option<String> {
    select::field_json(item, field).and_then(|name| serde_json::from_slice(&name).ok())
}

/// Sorts by one field. Equal items keep their order.
fn sorted<T: Serialize>(items: Vec<T>, field: &str) -> Vec<T> {
    let mut keyed: Vec<_> = items.into_iter().map(|item| (SortKey::of(&item, field), item)).collect();
    keyed.sort_by(|(a, _), (b, _)| a.compare(b));
    keyed.into_iter().map(|(_, item)| item).collect()
}

/// A sort key in RabbitMQ's order: numbers, atoms (`null` and booleans), strings.
#[derive(PartialEq, PartialOrd)]
enum SortKey {
    Number(f64),
    Word(&'static str),
    Text(String),
}

impl SortKey {
    fn of<T: Serialize>(item: &T, field: &str) -> Self {
        let value = select::field_json(item, field).and_then(|text| serde_json::from_slice(&text).ok());
        match value {
            None => Self::Number(0.0),
            Some(Value::Number(number)) => Self::Number(number.as_f64().unwrap_or(0.0)),
            Some(Value::String(text)) => Self::Text(text),
            Some(Value::Bool(true)) => Self::Word("true"),
            Some(Value::Bool(false)) => Self::Word("false"),
            Some(Value::Null) => Self::Word("null"),
            Some(other) => Self::Text(other.to_string()),
        }
    }

    fn compare(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Number(a), Self::Number(b)) => a.total_cmp(b),
            _ => self.partial_cmp(other).unwrap_or(Ordering::Equal),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn query(text: &str) -> Result<ListQuery, ApiError> {
        let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
        ListQuery::new(Parameters(pairs.map(|(a, b)| (a.to_owned(), b.to_owned())).collect()))
    }

    fn names(text: &str) -> Vec<String> {
        let rows = ["anna", "Bert", "carl", "berta"];
        let rows = rows.iter().enumerate().map(|(index, name)| {
            let key = if index == 1 { Value::Null } else { json!(10 - index) };
            json!({"name": name, "key": key})
        });
        let list = query(text).unwrap().apply(rows.collect::<Vec<_>>()).unwrap();
        list.items.iter().map(|row| row["name"].as_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn a_list_is_sorted_by_any_field_and_reversed() {
        assert_eq!(names(""), ["anna", "Bert", "carl", "berta"]);
        assert_eq!(names("sort=name"), ["Bert", "anna", "berta", "carl"]);
        assert_eq!(names("sort=key"), ["berta", "carl", "anna", "Bert"]);
        assert_eq!(names("sort=key&sort_reverse=true"), ["Bert", "anna", "carl", "berta"]);
        assert_eq!(names("sort=nothing"), ["anna", "Bert", "carl", "berta"]);
    }

    #[test]
    fn names_are_only_filtered_on_pages() {
        assert_eq!(names("name=bert"), ["anna", "Bert", "carl", "berta"]);
        assert_eq!(names("page=1&name=bert"), ["Bert", "berta"]);
        assert_eq!(names("page=1&name=^b.*t$&use_regex=true"), ["Bert"]);
        assert!(names("page=1&name=(&use_regex=true").is_empty());
    }

    #[test]
    fn a_page_must_exist() {
        assert_eq!(names("page=2&page_size=3"), ["berta"]);
        let rows = || vec![json!({"name": "a"})];
        let error = query("page=99&page_size=1").unwrap().apply(rows()).err().unwrap();
        assert_eq!(error.error, "page_out_of_range");
        assert_eq!(error.reason, "Page out of range, page: 99 page size: 1, len: 1");
        assert!(query("page=1").unwrap().apply(Vec::<Value>::new()).is_ok());
    }

    #[test]
    fn page_parameters_are_validated() {
        assert_eq!(query("page=a").err().unwrap().reason, "Pagination parameters are invalid");
        for bad in ["page=0", "page=1&page_size=0", "page=1&page_size=501", "page=-1"] {
            assert_eq!(query(bad).err().unwrap().error, "invalid_pagination_parameters", "{bad}");
        }
    }
}
