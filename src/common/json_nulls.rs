//! JSON encoding that fails where serde_json would silently lose a value.
//!
//! serde_json writes NaN, the infinities and `Some(None)` as `null`, which reads back as `None`, and has no option against that.
//! Its formatter is not told where a `null` comes from. So if one was written, a second pass over the value finds that out.
//! A value without a `null` costs nothing more.

use std::fmt::Display;
use std::io;

use serde::de::DeserializeOwned;
use serde::ser::{self, Error as _, Serialize};
use serde_json::{Error, Result};

/// Appends `value` to `into` as compact JSON.
///
/// # Errors
/// Fails if serde_json does, or if a `null` has taken the place of something else.
pub(super) fn encode<T: Serialize + DeserializeOwned>(value: &T, into: &mut Vec<u8>) -> Result<()> {
    let start = into.len();
    let mut has_null = false;
    value.serialize(&mut serde_json::Serializer::with_formatter(&mut *into, NullDetector(&mut has_null)))?;
    if !has_null {
        return Ok(());
    }
    let sent = count_some_nulls(value)?;
    // A type can have a `Deserialize` that restores them, for example to tell a null from an absent field.
    if sent > 0
        && let Ok(decoded) = serde_json::from_slice::<T>(&into[start..])
        && count_some_nulls(&decoded)? < sent
    {
        return Err(Error::custom(
            "JSON writes `Some` of a null, such as `Some(None)`, as null, which is read back as `None`; use an enum or another codec",
        ));
    }
    Ok(())
}

/// Returns the number of places in `value` where `Some` holds something that is written as `null`. Fails for a non-finite float.
fn count_some_nulls(value: &impl Serialize) -> Result<usize> {
    let mut walk = Walk { some_nulls: 0 };
    value.serialize(&mut walk)?;
    Ok(walk.some_nulls)
}

/// The compact formatter, which also sets its flag when it writes `null`.
struct NullDetector<'a>(&'a mut bool);

impl serde_json::ser::Formatter for NullDetector<'_> {
    fn write_null<W: io::Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        *self.0 = true;
        writer.write_all(b"null")
    }
}

/// A serializer that visits a whole value and writes nothing.
struct Walk {
    some_nulls: usize,
}

/// What serde_json writes for a value.
#[derive(PartialEq, Eq)]
enum Written {
    Null,
    Other,
}

/// Implements the serializer's methods that need not look at their arguments.
macro_rules! methods {
    ($($method:ident($($argument:ty),*)),* => $written:expr) => {$(
        fn $method(self, $(_: $argument),*) -> Result<Written> {
            Ok($written)
        }
    )*};
}

/// Implements the serializer's methods that begin a compound value.
macro_rules! compounds {
    ($($method:ident($($argument:ty),*)),*) => {$(
        fn $method(self, $(_: $argument),*) -> Result<Self> {
            Ok(self)
        }
    )*};
}

impl ser::Serializer for &mut Walk {
    type Ok = Written;
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    methods! { serialize_none(), serialize_unit(), serialize_unit_struct(&'static str) => Written::Null }

    methods! {
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64), serialize_i128(i128),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64), serialize_u128(u128),
        serialize_bool(bool), serialize_char(char), serialize_str(&str), serialize_bytes(&[u8]),
        serialize_unit_variant(&'static str, u32, &'static str) => Written::Other
    }

    compounds! {
        serialize_seq(Option<usize>), serialize_map(Option<usize>), serialize_tuple(usize),
        serialize_tuple_struct(&'static str, usize), serialize_tuple_variant(&'static str, u32, &'static str, usize),
        serialize_struct(&'static str, usize), serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

    fn serialize_f32(self, number: f32) -> Result<Written> {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Result<Written> {
        if number.is_finite() {
            return Ok(Written::Other);
        }
        Err(Error::custom(format_args!("JSON has no {number}; send a finite number, or use another codec")))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Written> {
        let written = value.serialize(&mut *self)?;
        self.some_nulls += usize::from(written == Written::Null);
        Ok(written)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<Written> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<Written> {
        value.serialize(self).map(|_| Written::Other)
    }

    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Result<Written> {
        Ok(Written::Other)
    }
}

/// Implements the traits through which a compound value hands over its parts.
macro_rules! parts {
    ($($compound:ident { $($method:ident($($name:ty)?)),* })*) => {$(
        impl ser::$compound for &mut Walk {
            type Ok = Written;
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? part: &T) -> Result<()> {
                part.serialize(&mut **self).map(drop)
            })*

            fn end(self) -> Result<Written> {
                Ok(Written::Other)
            }
        }
    )*};
}

parts! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key(), serialize_value() }
    SerializeStruct { serialize_field(&'static str) }
    SerializeStructVariant { serialize_field(&'static str) }
}
