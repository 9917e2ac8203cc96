//! Compares the ACL index with a linear-scan evaluator that follows Kafka's documentation.

use std::net::IpAddr;

use proptest::prelude::*;

use crate::broker::auth::acl::{Acl, Permission};
use crate::broker::auth::acl_index::AclIndex;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, PatternType, Resource, ResourceKind, ResourcePattern};

/// Names that are prefixes of each other, some near misses, and the wildcard.
const NAMES: [&str; 11] = ["a", "ab", "abc", "abcd", "abd", "b", "ä", "äb", "á", "aä", "*"];
const PRINCIPALS: [&str; 3] = ["alice", "bob", "*"];
const HOSTS: [[u8; 4]; 2] = [[127, 0, 0, 1], [10, 0, 0, 7]];
const KINDS: [ResourceKind; 2] = [ResourceKind::Topic, ResourceKind::Group];
const OPERATIONS: [Operation; 9] = [
    Operation::All,
    Operation::Read,
    Operation::Write,
    Operation::Create,
    Operation::Delete,
    Operation::Alter,
    Operation::Describe,
    Operation::DescribeConfigs,
    Operation::AlterConfigs,
];

/// Operations that an allow ACL implies, as pairs of the granted and the implied operation.
const IMPLIED: [(Operation, Operation); 5] = [
    (Operation::Read, Operation::Describe),
    (Operation::Write, Operation::Describe),
    (Operation::Delete, Operation::Describe),
    (Operation::Alter, Operation::Describe),
    (Operation::AlterConfigs, Operation::DescribeConfigs),
];

fn is_about(acl: &Acl, principal: &str, host: IpAddr, resource: &Resource<'_>) -> bool {
    let names = match acl.resource.matches {
        PatternType::Prefixed => resource.name().starts_with(&acl.resource.name),
        _ => acl.resource.name == "*" || acl.resource.name == resource.name(),
    };
    let principals = acl.principal.name() == "*" || acl.principal.name() == principal;
    acl.resource.kind == resource.kind() && names && principals && acl.host.is_none_or(|only| only == host)
}

fn expected(acls: &[Acl], principal: &str, host: IpAddr, operation: Operation, resource: &Resource<'_>) -> bool {
    let about: Vec<&Acl> = acls.iter().filter(|acl| is_about(acl, principal, host, resource)).collect();
    let says =
        |acl: &Acl, permission| acl.permission == permission && [operation, Operation::All].contains(&acl.operation);
    let implies = |acl: &Acl| acl.permission == Permission::Allow && IMPLIED.contains(&(acl.operation, operation));
    !about.iter().any(|acl| says(acl, Permission::Deny))
        && about.iter().any(|acl| says(acl, Permission::Allow) || implies(acl))
}

fn acls() -> impl Strategy<Value = Vec<Acl>> {
    let pattern = (proptest::sample::select(&KINDS), proptest::sample::select(&NAMES), any::<bool>());
    let pattern = pattern.prop_map(|(kind, name, is_prefixed)| {
        let matches = if is_prefixed { PatternType::Prefixed } else { PatternType::Literal };
        ResourcePattern { kind, name: name.into(), matches }
    });
    let who = (proptest::sample::select(&PRINCIPALS), proptest::option::of(proptest::sample::select(&HOSTS)));
    // One ACL in four denies. With more, almost nothing would be allowed.
    let what = (proptest::sample::select(&OPERATIONS), 0..4);
    let acl = (pattern, who, what).prop_map(|(resource, (principal, host), (operation, rng))| Acl {
        resource,
        principal: Principal::user(principal),
        host: host.map(IpAddr::from),
        operation,
        permission: if rng == 0 { Permission::Deny } else { Permission::Allow },
    });
    proptest::collection::vec(acl, 0..12)
}

proptest! {
    #[test]
    fn index_agrees_with_linear_scan_of_acls(acls in acls(), gone in proptest::collection::vec(any::<bool>(), 12)) {
        let mut rules = AclIndex::default();
        acls.iter().cloned().for_each(|acl| rules.insert(acl));
        let mut left = acls;
        for (acl, _) in left.clone().into_iter().zip(&gone).filter(|(_, is_gone)| **is_gone) {
            rules.remove(&acl);
            left.retain(|other| *other != acl);
        }
        for (name, kind) in NAMES.iter().flat_map(|name| KINDS.map(|kind| (*name, kind))) {
            let resource = Resource::new(kind, name);
            for (principal, host) in ["alice", "carol"].into_iter().flat_map(|who| HOSTS.map(|host| (who, host.into()))) {
                for operation in &OPERATIONS[1..] {
                    let decided = rules.allow((&Principal::user(principal), host), *operation, &resource);
                    let expected = expected(&left, principal, host, *operation, &resource);
                    prop_assert_eq!(decided, expected, "{} from {} {} {}: {:?}", principal, host, operation, resource, &left);
                }
            }
        }
    }

    #[test]
    fn allow_any_holds_iff_some_resource_is_allowed(acls in acls()) {
        let mut rules = AclIndex::default();
        acls.iter().cloned().for_each(|acl| rules.insert(acl));
        let (alice, host) = (Principal::user("alice"), IpAddr::from(HOSTS[0]));
        // Add names that no ACL lists, to cover resources that a prefix allows and no literal ACL denies.
        let names = NAMES.iter().flat_map(|name| [(*name).to_owned(), format!("{name}~")]);
        for operation in &OPERATIONS[1..] {
            let any = names.clone().any(|name| expected(&acls, "alice", host, *operation, &Resource::topic(name)));
            prop_assert_eq!(rules.allow_any((&alice, host), *operation, ResourceKind::Topic), any, "{} {:?}", operation, &acls);
        }
    }
}
