//! Key-value tables that persist in internal changelog topics, and the tables of ACLs, quotas, share groups,
//! and group and broker settings built on them.

pub(crate) mod writer_fence;
pub(crate) mod changelog;
pub(crate) mod table;
pub(crate) mod owned;
pub(crate) mod acls;
pub(crate) mod quotas;
pub(crate) mod config_table;
pub(crate) mod share_groups;
