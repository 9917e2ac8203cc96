//! Encoding and decoding of ACL changelog records (format rule F-24).

use std::net::IpAddr;

use crate::broker::auth::acl::{Acl, Permission};
use crate::broker::auth::resource::{Operation, PatternType, ResourceKind, ResourcePattern};
use crate::broker::state_store::changelog::{Change, RecordDecodeError, after_version};
use crate::common::byte_reader::ByteReader;

const KEY: u16 = 1; // F-24
const VALUE: u16 = 1; // F-24

const MALFORMED: RecordDecodeError = RecordDecodeError::Malformed("the record is not a valid ACL");

/// The addition or removal of an ACL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Entry {
    Added(Acl),
    Removed(Acl),
}

impl Entry {
    /// Encodes this addition or removal of an ACL as a changelog record.
    pub(crate) fn encode(&self) -> Change {
        match self {
            Self::Added(acl) => Change { key: encode_key(acl), value: Some(VALUE.to_le_bytes().into()) },
            Self::Removed(acl) => Change { key: encode_key(acl), value: None },
        }
    }

    /// Decodes a changelog record.
    ///
    /// # Errors
    /// [`RecordDecodeError`] if the record was not produced by [`encode`](Self::encode).
    pub(crate) fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self, RecordDecodeError> {
        let acl = decode_acl(after_version(key, KEY, MALFORMED)?).ok_or(MALFORMED)?;
        match value {
            None => Ok(Self::Removed(acl)),
            Some(value) => after_version(value, VALUE, MALFORMED).map(|_| Self::Added(acl)),
        }
    }
}

/// Encodes an ACL as a changelog record key (format rule F-24). The key holds the version, Kafka's codes for the
/// resource type, pattern type, operation and permission, the host, the length-prefixed resource name, and the
/// principal.
fn encode_key(acl: &Acl) -> Vec<u8> {
    let Acl { resource, principal, host, operation, permission } = acl;
    let mut key = Vec::with_capacity(27 + resource.name.len() + principal.as_str().len());
    key.extend_from_slice(&KEY.to_le_bytes());
    key.extend_from_slice(&[resource.kind.code(), resource.matches.code(), operation.code(), permission.code()]);
    match host {
        None => key.push(0),
        Some(IpAddr::V4(host)) => key.extend([&[4][..], &host.octets()].concat()),
        Some(IpAddr::V6(host)) => key.extend([&[6][..], &host.octets()].concat()),
    }
    // A name longer than `u32::MAX` is rejected later, because it does not fit into a record.
    key.extend_from_slice(&u32::try_from(resource.name.len()).unwrap_or(u32::MAX).to_le_bytes());
    key.extend_from_slice(resource.name.as_bytes());
    key.extend_from_slice(principal.as_str().as_bytes());
    key
}

fn decode_acl(mut reader: ByteReader<'_>) -> Option<Acl> {
    let [kind, matches, operation, permission, family] = reader.array()?;
    let host = match family {
        0 => None,
        4 => Some(IpAddr::from(reader.array::<4>()?)),
        6 => Some(IpAddr::from(reader.array::<16>()?)),
        _ => return None,
    };
    let resource = ResourcePattern {
        kind: ResourceKind::from_code(kind)?,
        name: reader.prefixed_text()?.into(),
        matches: PatternType::from_code(matches)?,
    };
    Some(Acl {
        resource,
        principal: reader.rest_text()?.parse().ok()?,
        host,
        operation: Operation::from_code(operation)?,
        permission: Permission::from_code(permission)?,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::broker::auth::principal::Principal;
    use crate::broker::auth::resource::Resource;

    fn acls() -> impl Strategy<Value = Acl> {
        let pattern = (0_u8..8, 0_u8..8, ".{0,9}").prop_filter_map("no such number", |(kind, matches, name)| {
            Some(ResourcePattern {
                kind: ResourceKind::from_code(kind)?,
                matches: PatternType::from_code(matches)?,
                name,
            })
        });
        let host = proptest::option::of(any::<IpAddr>());
        let what = (0_u8..20, any::<bool>()).prop_filter_map("no such number", |(operation, is_allowed)| {
            let permission = if is_allowed { Permission::Allow } else { Permission::Deny };
            Some((Operation::from_code(operation)?, permission))
        });
        (pattern, ".{1,9}", host, what).prop_map(|(resource, name, host, (operation, permission))| Acl {
            resource,
            principal: Principal::user(&name),
            host,
            operation,
            permission,
        })
    }

    proptest! {
        #[test]
        fn acl_entry_round_trips(acl in acls(), holds in any::<bool>()) {
            let entry = if holds { Entry::Added(acl) } else { Entry::Removed(acl) };
            let Change { key, value } = entry.encode();
            prop_assert_eq!(Entry::decode(&key, value.as_deref()), Ok(entry));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(
            acl in acls(),
            bytes in proptest::collection::vec(any::<u8>(), 0..40),
            at in 0_usize..40,
        ) {
            let mut key = Entry::Removed(acl).encode().key;
            key.splice(at.min(key.len()).., bytes.iter().copied());
            let _ = Entry::decode(&key, None);
            let _ = Entry::decode(&bytes, Some(&bytes));
        }
    }

    #[test]
    fn acl_encoding_matches_format_spec() {
        // The expected bytes are taken from F-24, not from the encoder.
        let acl = Acl::allow(Principal::user("a"), Operation::Read, Resource::topic("t").prefixed());
        let everywhere = [&[1, 0, 2, 4, 3, 3, 0, 1, 0, 0, 0, b't'][..], b"User:a"].concat();
        assert_eq!(Entry::Added(acl.clone()).encode(), Change { key: everywhere, value: Some(vec![1, 0]) });
        let there = [&[1, 0, 2, 4, 3, 3, 4, 10, 0, 0, 7, 1, 0, 0, 0, b't'][..], b"User:a"].concat();
        let from_there = acl.from_host([10, 0, 0, 7].into());
        assert_eq!(Entry::Removed(from_there).encode(), Change { key: there, value: None });
    }

    #[test]
    fn newer_version_is_distinguished_from_corruption() {
        let key = Entry::Removed(Acl::deny(Principal::wildcard(), Operation::All, Resource::CLUSTER)).encode().key;
        assert_eq!(Entry::decode(&[2, 0], None), Err(RecordDecodeError::Version { found: 2, supported: 1 }));
        assert_eq!(Entry::decode(&key, Some(&[2, 0])), Err(RecordDecodeError::Version { found: 2, supported: 1 }));
        assert_eq!(Entry::decode(&key[..8], None), Err(MALFORMED));
        assert_eq!(Entry::decode(&key, Some(&[1])), Err(MALFORMED));
    }
}
