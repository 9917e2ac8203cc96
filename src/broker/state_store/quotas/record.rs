//! Encoding and decoding of quota changelog records (format rule F-25).

use crate::broker::auth::principal::Principal;
use crate::broker::auth::quota::{Quota, QuotaEntity};
use crate::broker::state_store::changelog::{Change, RecordDecodeError, after_version};
use crate::common::byte_reader::ByteReader;
use crate::common::types::TopicName;

const KEY: u16 = 1; // F-25
const VALUE: u16 = 1; // F-25

const OF_PRINCIPAL: u8 = 1; // F-25
const OF_CLIENT: u8 = 2; // F-25
const OF_PRINCIPAL_CLIENT: u8 = 3; // F-25
const OF_TOPIC: u8 = 4; // F-25

/// A reserved name length that marks the default quota in a record key (format rule F-25). The default quota applies to
/// principals or clients without a quota of their own.
const EACH: u32 = u32::MAX;
/// The value that stands for "no limit" in a quota record (format rule F-25).
const NO_LIMIT: u64 = u64::MAX;

const MALFORMED: RecordDecodeError = RecordDecodeError::Malformed("the record is not a valid quota");

/// A change to the quota of one principal, client or topic. A `quota` of `None` removes the quota.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    pub(crate) entity: QuotaEntity,
    pub(crate) quota: Option<Quota>,
}

impl Entry {
    /// Encodes this quota change as a changelog record.
    pub(crate) fn encode(&self) -> Change {
        Change { key: encode_entity(&self.entity), value: self.quota.as_ref().map(encode_quota) }
    }

    /// Decodes a changelog record.
    ///
    /// # Errors
    /// [`RecordDecodeError`] if the record was not produced by [`encode`](Self::encode).
    pub(crate) fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self, RecordDecodeError> {
        let entity = decode_entity(after_version(key, KEY, MALFORMED)?).ok_or(MALFORMED)?;
        let quota =
            value.map(|value| decode_quota(after_version(value, VALUE, MALFORMED)?).ok_or(MALFORMED)).transpose()?;
        Ok(Self { entity, quota })
    }
}

/// Encodes the key of a quota record (format rule F-25): version, the kind of entity (principal, client, both, or
/// topic) and its names.
fn encode_entity(entity: &QuotaEntity) -> Vec<u8> {
    let principal = |who: &Option<Principal>| encode_name(who.as_ref().map(Principal::as_str));
    let client = |name: &Option<String>| encode_name(name.as_deref());
    let (kind, names) = match entity {
        QuotaEntity::Principal(who) => (OF_PRINCIPAL, principal(who)),
        QuotaEntity::Client(name) => (OF_CLIENT, client(name)),
        QuotaEntity::PrincipalClient(who, name) => (OF_PRINCIPAL_CLIENT, [principal(who), client(name)].concat()),
        QuotaEntity::Topic(name) => (OF_TOPIC, encode_name(name.as_ref().map(TopicName::as_str))),
    };
    [&KEY.to_le_bytes()[..], &[kind], &names].concat()
}

/// Encodes a principal, client or topic name as its length followed by UTF-8 bytes. `None` stands for the default
/// quota, and is encoded as a reserved length (format rule F-25).
fn encode_name(name: Option<&str>) -> Vec<u8> {
    let Some(name) = name else { return EACH.to_le_bytes().into() };
    // A name longer than `u32::MAX` is rejected later, because it does not fit into a record.
    let len = u32::try_from(name.len()).unwrap_or(EACH);
    [&len.to_le_bytes()[..], name.as_bytes()].concat()
}

/// Encodes the value of a quota record (format rule F-25): version, then the produce, fetch and request rate limits.
fn encode_quota(quota: &Quota) -> Vec<u8> {
    let Quota { produce_bytes, fetch_bytes, requests } = quota;
    let limits = [produce_bytes, fetch_bytes, requests].map(|limit| limit.unwrap_or(NO_LIMIT).to_le_bytes());
    [&VALUE.to_le_bytes()[..], limits.as_flattened()].concat()
}

fn decode_entity(mut reader: ByteReader<'_>) -> Option<QuotaEntity> {
    let principal = |name: Option<&str>| name.map(str::parse).transpose().ok();
    let (kind, first) = (reader.u8()?, decode_name(&mut reader)?);
    let entity = match kind {
        OF_PRINCIPAL => QuotaEntity::Principal(principal(first)?),
        OF_CLIENT => QuotaEntity::Client(first.map(Into::into)),
        OF_PRINCIPAL_CLIENT => {
            QuotaEntity::PrincipalClient(principal(first)?, decode_name(&mut reader)?.map(Into::into))
        }
        OF_TOPIC => QuotaEntity::Topic(first.map(TopicName::new).transpose().ok()?),
        _ => return None,
    };
    reader.is_empty().then_some(entity)
}

fn decode_name<'a>(reader: &mut ByteReader<'a>) -> Option<Option<&'a str>> {
    match reader.u32()? {
        EACH => Some(None),
        len => reader.text(len).map(Some),
    }
}

fn decode_quota(mut reader: ByteReader<'_>) -> Option<Quota> {
    let mut limit = || reader.u64().map(|limit| (limit != NO_LIMIT).then_some(limit));
    Some(Quota { produce_bytes: limit()?, fetch_bytes: limit()?, requests: limit()? })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entries() -> impl Strategy<Value = Entry> {
        let name = || proptest::option::of(".{1,9}");
        let entity = (0..4, name(), name(), proptest::option::of("[a-z]{1,9}"));
        let entity = entity.prop_map(|(kind, who, client, topic)| {
            let who = who.map(|name: String| Principal::user(&name));
            match kind {
                0 => QuotaEntity::Principal(who),
                1 => QuotaEntity::Client(client),
                2 => QuotaEntity::PrincipalClient(who, client),
                _ => QuotaEntity::Topic(topic.map(|name| TopicName::new(&name).expect("a good name"))),
            }
        });
        let limit = || proptest::option::of(0..u64::MAX);
        let quota = (limit(), limit(), limit());
        let quota =
            quota.prop_map(|(produce_bytes, fetch_bytes, requests)| Quota { produce_bytes, fetch_bytes, requests });
        (entity, proptest::option::of(quota)).prop_map(|(entity, quota)| Entry { entity, quota })
    }

    proptest! {
        #[test]
        fn quota_entry_round_trips(entry in entries()) {
            let Change { key, value } = entry.encode();
            prop_assert_eq!(Entry::decode(&key, value.as_deref()), Ok(entry));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(
            entry in entries(),
            bytes in proptest::collection::vec(any::<u8>(), 0..40),
            at in 0_usize..40,
        ) {
            let mut key = entry.encode().key;
            key.splice(at.min(key.len()).., bytes.iter().copied());
            let _ = Entry::decode(&key, Some(&[&[1, 0], &bytes[..]].concat()));
        }
    }

    #[test]
    fn quota_encoding_matches_format_spec() {
        // The expected bytes are taken from F-25, not from the encoder.
        let entity = QuotaEntity::PrincipalClient(Some(Principal::user("a")), None);
        let quota = Quota { produce_bytes: Some(258), fetch_bytes: None, requests: Some(0) };
        let key = [&[1, 0, 3, 6, 0, 0, 0][..], b"User:a", &[0xff; 4]].concat();
        let value = [&[1, 0, 2, 1, 0, 0, 0, 0, 0, 0][..], &[0xff; 8], &[0; 8]].concat();
        assert_eq!(Entry { entity, quota: Some(quota) }.encode(), Change { key, value: Some(value) });
    }

    #[test]
    fn newer_version_is_distinguished_from_corruption() {
        let key = Entry { entity: QuotaEntity::Topic(None), quota: None }.encode().key;
        assert_eq!(Entry::decode(&[2, 0], None), Err(RecordDecodeError::Version { found: 2, supported: 1 }));
        assert_eq!(Entry::decode(&key, Some(&[2, 0])), Err(RecordDecodeError::Version { found: 2, supported: 1 }));
        assert_eq!(Entry::decode(&key, Some(&[1, 0, 7])), Err(MALFORMED));
        assert_eq!(Entry::decode(&[&key[..], &[0]].concat(), None), Err(MALFORMED));
    }
}
