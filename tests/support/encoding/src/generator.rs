//! A deserializer without input, which invents whatever a type asks for. Its sequence of values is always the same.

use serde::Deserialize;
use serde::de::value::Error;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer as _, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use std::collections::BTreeSet;

/// The names of an enum and of one of its variants.
type Variant = (&'static str, &'static str);

/// The numbers at which the compact encoding changes its length. Narrower types get their low bits.
const LARGE_NUMBERS: [u128; 9] = [250, 251, 255, 0xffff, 1 << 16, 0xffff_ffff, 1 << 32, 1 << 64, u128::MAX];
const TEXTS: [&str; 4] = ["", "a", "größe/€/𝄞", "sensors/+/temperature"];
/// The long one has a length that takes several bytes in the compact encoding.
const BYTES: [&[u8]; 4] = [b"", b"topic and payload", b"topic\xff\x00", &[b'x'; 300]];

#[derive(Default)]
pub(crate) struct Generator {
    random_state: u64,
    /// How many of eight numbers are large. Many types, such as a message with its lengths, reject most large numbers.
    large_eighths: usize,
    known_variants: BTreeSet<Variant>,
    covered_variants: BTreeSet<Variant>,
    variants_of_value: Vec<Variant>,
}

impl Generator {
    /// The next value, or `None` if the type has rejected its parts.
    pub(crate) fn generate<T: Deserialize<'static>>(&mut self) -> Option<T> {
        self.large_eighths = [0, 1, 6][self.below(3)];
        self.variants_of_value.clear();
        let value = T::deserialize(&mut *self).ok()?;
        self.covered_variants.extend(&self.variants_of_value);
        Some(value)
    }

    pub(crate) fn missed_variants(&self) -> Vec<Variant> {
        self.known_variants.difference(&self.covered_variants).copied().collect()
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        // Knuth's linear congruential generator for 64 bits.
        self.random_state = self.random_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random_state >> 33) as usize % end
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn number(&mut self) -> u128 {
        if self.below(8) < self.large_eighths { self.pick(&LARGE_NUMBERS) } else { self.below(3) as u128 }
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident $type:ty;)*) => {$(
        fn $method<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.number() as $type)
        }
    )*};
}

macro_rules! unsupported {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'static>>(self, _: V) -> Result<V::Value, Error> {
            panic!("the generator does not support {}", stringify!($method))
        }
    )*};
}

type Name = &'static str;
type Names = &'static [&'static str];

impl Deserializer<'static> for &mut Generator {
    type Error = Error;

    numbers! {
        deserialize_u8 visit_u8 u8; deserialize_u16 visit_u16 u16; deserialize_u32 visit_u32 u32;
        deserialize_u64 visit_u64 u64; deserialize_u128 visit_u128 u128;
        deserialize_i8 visit_i8 i8; deserialize_i16 visit_i16 i16; deserialize_i32 visit_i32 i32;
        deserialize_i64 visit_i64 i64; deserialize_f32 visit_f32 f32; deserialize_f64 visit_f64 f64;
    }

    unsupported!(deserialize_any deserialize_char deserialize_identifier deserialize_ignored_any);

    fn deserialize_bool<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.pick(&[false, true]))
    }

    fn deserialize_str<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(self.pick(&TEXTS))
    }

    fn deserialize_string<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_bytes(self.pick(&BYTES))
    }

    fn deserialize_byte_buf<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.pick(&[false, true]) { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_unit<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'static>>(self, _: Name, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'static>>(self, _: Name, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        let length = self.below(4);
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_tuple<V: Visitor<'static>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items { remaining: length, generator: self })
    }

    fn deserialize_tuple_struct<V: Visitor<'static>>(
        self,
        _: Name,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_map<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(Items { remaining: self.below(4), generator: self })
    }

    fn deserialize_struct<V: Visitor<'static>>(self, _: Name, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'static>>(self, name: Name, variants: Names, visitor: V) -> Result<V::Value, Error> {
        self.known_variants.extend(variants.iter().map(|variant| (name, *variant)));
        let variant = self.pick(variants);
        self.variants_of_value.push((name, variant));
        visitor.visit_enum(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

struct Items<'a> {
    remaining: usize,
    generator: &'a mut Generator,
}

impl SeqAccess<'static> for Items<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'static>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(remaining) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = remaining;
        seed.deserialize(&mut *self.generator).map(Some)
    }
}

impl MapAccess<'static> for Items<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'static>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'static>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.generator)
    }
}

impl EnumAccess<'static> for &mut Generator {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'static>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let (_, variant) = *self.variants_of_value.last().expect("deserialize_enum has picked a variant");
        Ok((seed.deserialize(variant.into_deserializer())?, self))
    }
}

impl VariantAccess<'static> for &mut Generator {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'static>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'static>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'static>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}
