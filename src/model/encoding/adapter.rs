//! Encodes the field types that `minicbor` lacks: `Arc`, [`Map`], and collections of `Arc`.
//!
//! Such a field has the attribute `with = "adapter"`. An `Arc` has the encoding of its contents.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::decode::Error;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder};

use crate::map::Map;
use crate::participant::DataBlobs;

type Written<W> = Result<(), minicbor::encode::Error<<W as Write>::Error>>;

pub(crate) fn encode<M, C, W: Write>(
    value: &impl Field<M>,
    encoder: &mut Encoder<W>,
    _: &mut C,
) -> Written<W> {
    value.write(encoder)
}

pub(crate) fn decode<M, C, T: Field<M>>(decoder: &mut Decoder<'_>, _: &mut C) -> Result<T, Error> {
    T::read(decoder)
}

/// A type that this module encodes. `Marker` is inferred, and exists only to avoid conflicting
/// trait implementations.
pub(crate) trait Field<Marker>: Sized {
    fn write<W: Write>(&self, encoder: &mut Encoder<W>) -> Written<W>;
    fn read(decoder: &mut Decoder<'_>) -> Result<Self, Error>;
}

/// Marks a type that `minicbor` supports.
pub(crate) enum Native {}

/// Type parameter that selects the `Field` implementation for types that contain an `Arc`.
pub(crate) enum Shared {}

pub(crate) trait Cbor: Encode<()> + for<'a> Decode<'a, ()> {}

impl<T: Encode<()> + for<'a> Decode<'a, ()>> Cbor for T {}

impl<T: Cbor> Field<Native> for T {
    fn write<W: Write>(&self, encoder: &mut Encoder<W>) -> Written<W> {
        encoder.encode(self)?.ok()
    }

    fn read(decoder: &mut Decoder<'_>) -> Result<Self, Error> {
        decoder.decode()
    }
}

impl<T: Cbor> Field<Shared> for Arc<T> {
    fn write<W: Write>(&self, encoder: &mut Encoder<W>) -> Written<W> {
        encoder.encode(&**self)?.ok()
    }

    fn read(decoder: &mut Decoder<'_>) -> Result<Self, Error> {
        decoder.decode().map(Self::new)
    }
}

impl Field<Shared> for Arc<[u8]> {
    fn write<W: Write>(&self, encoder: &mut Encoder<W>) -> Written<W> {
        encoder.bytes(self)?.ok()
    }

    fn read(decoder: &mut Decoder<'_>) -> Result<Self, Error> {
        decoder.bytes().map(Self::from)
    }
}

impl<T: Cbor> Field<Shared> for Option<Arc<T>> {
    fn write<W: Write>(&self, encoder: &mut Encoder<W>) -> Written<W> {
        encoder.encode(self.as_deref())?.ok()
    }

    fn read(decoder: &mut Decoder<'_>) -> Result<Self, Error> {
        Ok(decoder.decode::<Option<T>>()?.map(Arc::new))
    }
}

impl<T: Cbor> Field<Shared> for Vec<Arc<T>> {
    fn write<W: Write>(&self, encoder: &mut Encoder<W>) -> Written<W> {
        encoder.array(self.len() as u64)?;
        self.iter()
            .try_for_each(|item| encoder.encode(&**item)?.ok())
    }

    fn read(decoder: &mut Decoder<'_>) -> Result<Self, Error> {
        decoder
            .array_iter()?
            .map(|item| item.map(Arc::new))
            .collect()
    }
}

impl<K: Cbor + Ord, V: Cbor> Field<Shared> for BTreeMap<K, Arc<V>> {
    fn write<W: Write>(&self, encoder: &mut Encoder<W>) -> Written<W> {
        encoder.map(self.len() as u64)?;
        self.iter()
            .try_for_each(|(key, value)| encoder.encode(key)?.encode(&**value)?.ok())
    }

    fn read(decoder: &mut Decoder<'_>) -> Result<Self, Error> {
        (0..map_len(decoder)?)
            .map(|_| Ok((decoder.decode()?, Arc::new(decoder.decode()?))))
            .collect()
    }
}

impl Field<Shared> for DataBlobs {
    fn write<W: Write>(&self, encoder: &mut Encoder<W>) -> Written<W> {
        encoder.map(self.len() as u64)?;
        self.iter()
            .try_for_each(|(key, value)| encoder.bytes(key)?.bytes(value)?.ok())
    }

    fn read(decoder: &mut Decoder<'_>) -> Result<Self, Error> {
        (0..map_len(decoder)?)
            .map(|_| Ok((decoder.bytes()?.into(), decoder.bytes()?.into())))
            .collect()
    }
}

impl<M, K: Cbor + Ord + Clone, V: Field<M> + Clone> Field<(Shared, M)> for Map<K, V> {
    fn write<W: Write>(&self, encoder: &mut Encoder<W>) -> Written<W> {
        encoder.map(self.len() as u64)?;
        self.iter()
            .try_for_each(|(key, value)| value.write(encoder.encode(key)?))
    }

    fn read(decoder: &mut Decoder<'_>) -> Result<Self, Error> {
        (0..map_len(decoder)?)
            .map(|_| Ok((decoder.decode::<K>()?, V::read(decoder)?)))
            .collect()
    }
}

fn map_len(decoder: &mut Decoder<'_>) -> Result<u64, Error> {
    decoder
        .map()?
        .ok_or_else(|| Error::message("expected a map of definite length"))
}
