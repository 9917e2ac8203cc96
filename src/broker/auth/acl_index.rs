//! A broker's ACLs, indexed by resource so that a lookup does not scan them all.

use std::net::IpAddr;
use std::ops::Bound;

use crate::broker::auth::acl::{Acl, Permission};
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, PatternType, Resource, ResourceKind, ResourcePattern};
use crate::common::sorted::{SortedMap, SortedSet};

/// A set of ACLs, indexed by resource type, pattern type and name, that evaluates access requests.
#[derive(Debug, Default)]
pub(crate) struct AclIndex {
    by_name: SortedMap<(ResourceKind, PatternType), SortedMap<String, SortedSet<Acl>>>,
}

impl AclIndex {
    /// Adds an ACL. A duplicate is ignored.
    pub(crate) fn insert(&mut self, acl: Acl) {
        let ResourcePattern { kind, matches, name } = &acl.resource;
        let of_kind = self.by_name.entry((*kind, *matches)).or_default();
        of_kind.entry(name.clone()).or_default().insert(acl);
    }

    /// Removes an ACL, if it is present.
    pub(crate) fn remove(&mut self, acl: &Acl) {
        let ResourcePattern { kind, matches, name } = &acl.resource;
        let Some(of_kind) = self.by_name.get_mut(&(*kind, *matches)) else { return };
        let Some(of_name) = of_kind.get_mut(name) else { return };
        of_name.remove(acl);
        if of_name.is_empty() {
            of_kind.remove(name);
        }
    }

    pub(crate) fn contains(&self, acl: &Acl) -> bool {
        let ResourcePattern { kind, matches, name } = &acl.resource;
        let of_name = self.by_name.get(&(*kind, *matches)).and_then(|of_kind| of_kind.get(name));
        of_name.is_some_and(|of_name| of_name.contains(acl))
    }

    pub(crate) fn len(&self) -> usize {
        self.by_name.values().flat_map(SortedMap::values).map(SortedSet::len).sum()
    }

    /// Iterates over all ACLs, ordered by resource.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Acl> {
        self.by_name.values().flat_map(SortedMap::values).flatten()
    }

    /// Returns whether at least one ACL allows the principal the operation on `resource`, and none denies it.
    pub(crate) fn allow(
        &self,
        (principal, host): (&Principal, IpAddr),
        operation: Operation,
        resource: &Resource<'_>,
    ) -> bool {
        let mut is_allowed = false;
        for acl in self.matching(resource).filter(|acl| acl.applies_to(principal, host) && acl.covers(operation)) {
            match acl.permission {
                Permission::Deny => return false,
                Permission::Allow => is_allowed = true,
            }
        }
        is_allowed
    }

    /// Returns whether the principal may perform `operation` on at least one possible resource of `kind`. That is the
    /// case if an allow ACL exists whose pattern is not fully covered by a deny ACL.
    pub(crate) fn allow_any(
        &self,
        (principal, host): (&Principal, IpAddr),
        operation: Operation,
        kind: ResourceKind,
    ) -> bool {
        let is_meant =
            |acl: &&Acl| acl.resource.kind == kind && acl.applies_to(principal, host) && acl.covers(operation);
        let (denied, allowed): (Vec<&Acl>, Vec<&Acl>) =
            self.iter().filter(is_meant).partition(|acl| acl.permission == Permission::Deny);
        allowed.iter().any(|allowed| !denied.iter().any(|denied| denied.resource.includes(&allowed.resource)))
    }

    /// Returns whether any ACL matches `resource`, whatever its principal, host and operation.
    pub(crate) fn has_acl_for(&self, resource: &Resource<'_>) -> bool {
        self.matching(resource).next().is_some()
    }

    fn matching<'a>(&'a self, resource: &'a Resource<'_>) -> impl Iterator<Item = &'a Acl> {
        let named = |matches| self.by_name.get(&(resource.kind(), matches));
        let literal = named(PatternType::Literal).into_iter();
        let literal =
            literal.flat_map(|of_kind| [resource.name(), ResourcePattern::EVERY].map(|name| of_kind.get(name)));
        let prefixed =
            named(PatternType::Prefixed).into_iter().flat_map(|of_kind| prefix_matches(of_kind, resource.name()));
        literal.flatten().chain(prefixed).flatten()
    }
}

/// Iterates over the values whose keys are prefixes of `name`, longest prefix first.
fn prefix_matches<'a, T>(table: &'a SortedMap<String, T>, name: &'a str) -> impl Iterator<Item = &'a T> {
    // Invariant: every matching key that has not been returned yet is a prefix of `left`.
    let mut left = Some(name);
    std::iter::from_fn(move || {
        loop {
            let longest = left?;
            let (found, under) = table.range::<str>((Bound::Unbounded, Bound::Included(longest))).next_back()?;
            let shared: usize =
                found.chars().zip(longest.chars()).take_while(|(a, b)| a == b).map(|(a, _)| a.len_utf8()).sum();
            if shared == found.len() {
                let mut shorter = found.chars();
                left = shorter.next_back().map(|_| shorter.as_str());
                return Some(under);
            }
            // Every remaining match sorts before `found`, so it is also a prefix of `found`.
            left = Some(&longest[..shared]);
        }
    })
}
