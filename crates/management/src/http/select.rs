//! Selects fields while an object is serialized, for `columns` and for the sort key of a list.
//!
//! No tree of values is built: fields that are not selected are skipped.

use serde::ser::{
    Error as _, Impossible, Serialize, SerializeMap, SerializeSeq, SerializeStruct, Serializer,
};
use serde_json::Error;

/// Maximum depth of a path; objects are less deep. Dropping the fields recurses once per level, and stacks
/// are small.
const LEVELS_MAX: usize = 16;
/// Maximum number of paths; objects have fewer fields. Each path is compared with each field of each row.
const PATHS_MAX: usize = 256;

/// The selected fields by name; nested fields are written as `outer.inner`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Fields(Vec<(String, Self)>);

impl Fields {
    /// Parses paths; ignores paths beyond the maximum.
    pub(super) fn new<'a>(paths: impl IntoIterator<Item = &'a str>) -> Self {
        let mut fields = Self::default();
        for path in paths.into_iter().filter(|path| !path.is_empty()).take(PATHS_MAX) {
            let mut at = &mut fields;
            for name in levels(path) {
                at = at.child(name);
            }
        }
        fields
    }

    fn child(&mut self, name: &str) -> &mut Self {
        let index = self.0.iter().position(|(key, _)| key == name).unwrap_or_else(|| {
            self.0.push((name.to_owned(), Self::default()));
            self.0.len() - 1
        });
        &mut self.0[index].1
    }

    fn find(&self, name: &str) -> Option<&Self> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, inner)| inner)
    }

    fn is_leaf(&self) -> bool {
        self.0.is_empty()
    }
}

/// Levels beyond the maximum stay in one piece, which matches no field.
fn levels(path: &str) -> impl Iterator<Item = &str> {
    path.splitn(LEVELS_MAX, '.')
}

/// Writes the selected fields of `value` as a JSON object.
pub(super) fn write(
    value: &(impl Serialize + ?Sized),
    fields: &Fields,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    value.serialize(FieldSelector::new(fields, out))
}

/// Returns the JSON text of one field by its path; `None` if it does not exist.
pub(super) fn field_json(value: &impl Serialize, path: &str) -> Option<Vec<u8>> {
    let fields = Fields::new([path]);
    let mut out = Vec::new();
    write(value, &fields, &mut out).ok()?;
    // Each level of the path is an object with exactly this field, or an empty one.
    let mut text = out.as_slice();
    for name in levels(path) {
        let quoted = serde_json::to_vec(name).ok()?;
        text = text
            .strip_prefix(b"{")?
            .strip_prefix(quoted.as_slice())?
            .strip_prefix(b":")?
            .strip_suffix(b"}")?;
    }
    Some(text.to_vec())
}

/// Writes a value. Of its objects, also of those in arrays, only the selected fields are written.
struct FieldSelector<'a> {
    fields: &'a Fields,
    out: &'a mut Vec<u8>,
    /// The key of a map whose value comes next.
    key: Option<String>,
}

impl<'a> FieldSelector<'a> {
    fn new(fields: &'a Fields, out: &'a mut Vec<u8>) -> Self {
        Self { fields, out, key: None }
    }

    /// Writes a value that is not an object completely.
    fn whole(self, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        serde_json::to_writer(self.out, value)
    }

    fn open(self, bracket: u8) -> Self {
        self.out.push(bracket);
        self
    }

    fn close(self, bracket: u8) -> Result<(), Error> {
        self.out.push(bracket);
        Ok(())
    }

    /// Writes a comma, except at the start of an object or array.
    fn separate(&mut self) {
        if !matches!(self.out.last(), Some(b'{' | b'[')) {
            self.out.push(b',');
        }
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), Error> {
        let Some(inner) = self.fields.find(name) else { return Ok(()) };
        self.separate();
        serde_json::to_writer(&mut *self.out, name)?;
        self.out.push(b':');
        if inner.is_leaf() {
            serde_json::to_writer(&mut *self.out, value)
        } else {
            write(value, inner, self.out)
        }
    }
}

impl SerializeStruct for FieldSelector<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(&mut self, key: &'static str, value: &T) -> Result<(), Error> {
        self.field(key, value)
    }

    fn end(self) -> Result<(), Error> {
        self.close(b'}')
    }
}

impl SerializeMap for FieldSelector<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = serde_json::to_value(key)?.as_str().map(str::to_owned);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let key = self.key.take().ok_or_else(|| Error::custom("a key is not a string"))?;
        self.field(&key, value)
    }

    fn end(self) -> Result<(), Error> {
        self.close(b'}')
    }
}

impl SerializeSeq for FieldSelector<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.separate();
        write(value, self.fields, self.out)
    }

    fn end(self) -> Result<(), Error> {
        self.close(b']')
    }
}

type Unsupported = Impossible<(), Error>;

macro_rules! whole {
    ($($method:ident($kind:ty),)*) => {
        $(fn $method(self, value: $kind) -> Result<(), Error> {
            self.whole(&value)
        })*
    };
}

impl Serializer for FieldSelector<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Unsupported;
    type SerializeTupleStruct = Unsupported;
    type SerializeTupleVariant = Unsupported;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Unsupported;

    whole! {
        serialize_bool(bool), serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64), serialize_f32(f32),
        serialize_f64(f64), serialize_char(char), serialize_str(&str), serialize_bytes(&[u8]),
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.whole(&())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<(), Error> {
        self.whole(&())
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<(), Error> {
        self.whole(&())
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<(), Error> {
        self.whole(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        let mut object = self.open(b'{');
        object.field(variant, value)?;
        object.close(b'}')
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self.open(b'['))
    }

    fn serialize_tuple(self, _: usize) -> Result<Unsupported, Error> {
        Err(unsupported("a tuple"))
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Unsupported, Error> {
        Err(unsupported("a tuple"))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Unsupported, Error> {
        Err(unsupported("a tuple"))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self.open(b'{'))
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        Ok(self.open(b'{'))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Unsupported, Error> {
        Err(unsupported("a variant"))
    }
}

fn unsupported(kind: &str) -> Error {
    Error::custom(format!("{kind} is not supported in lists"))
}

#[cfg(test)]
mod tests {
    use serde::Serialize;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Serialize)]
    struct Row {
        name: &'static str,
        depth: u64,
        stats: Option<Stats>,
        extra: Value,
    }

    #[derive(Serialize)]
    struct Stats {
        publish: u64,
        rate: f64,
    }

    fn row() -> Row {
        let stats = Some(Stats { publish: 3, rate: 1.5 });
        Row { name: "a\"b", depth: 7, stats, extra: json!({"x": {"y": [1, {"z": 2}]}}) }
    }

    fn select(paths: &[&str]) -> Value {
        let mut out = Vec::new();
        write(&row(), &Fields::new(paths.iter().copied()), &mut out).unwrap();
        serde_json::from_slice(&out).unwrap()
    }

    #[test]
    fn only_selected_fields_are_written() {
        assert_eq!(
            select(&["name", "stats.rate", "nothing"]),
            json!({"name": "a\"b", "stats": {"rate": 1.5}})
        );
        assert_eq!(select(&["stats.rate", "stats.publish"]), json!({"stats": {"publish": 3, "rate": 1.5}}));
        assert_eq!(select(&["extra.x.y"]), json!({"extra": {"x": {"y": [1, {"z": 2}]}}}));
        assert_eq!(select(&["nothing"]), json!({}));
        assert_eq!(select(&["depth.inner"]), json!({"depth": 7}));
    }

    #[test]
    fn a_field_is_selected_by_its_path() {
        assert_eq!(field_json(&row(), "depth").as_deref(), Some(b"7".as_slice()));
        assert_eq!(field_json(&row(), "stats.publish").as_deref(), Some(b"3".as_slice()));
        assert_eq!(field_json(&row(), "name").as_deref(), Some(br#""a\"b""#.as_slice()));
        assert_eq!(field_json(&row(), "stats.none"), None);
        assert_eq!(field_json(&row(), "depth.inner.more"), None);
    }

    #[test]
    fn a_path_with_a_hundred_thousand_levels_matches_nothing() {
        let path = ".".repeat(100_000);
        assert_eq!(select(&[&path, "name"]), json!({"name": "a\"b"}));
        assert_eq!(field_json(&row(), &path), None);
    }
}
