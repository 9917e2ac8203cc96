//! The operations, resources and resource patterns that ACLs refer to.

use std::borrow::Cow;
use std::fmt;

numbered! {
    /// An operation on a [`Resource`], named as in Kafka.
    ///
    /// An ACL that allows `Read`, `Write`, `Delete` or `Alter` also allows `Describe`, and one that allows
    /// `AlterConfigs` also allows `DescribeConfigs`. A deny ACL implies no other operations.
    ///
    /// ```
    /// use headwater::Operation;
    /// assert_eq!("describe-configs".parse::<Operation>()?, Operation::DescribeConfigs);
    /// assert!("look".parse::<Operation>().is_err());
    /// # Ok::<(), headwater::Error>(())
    /// ```
    #[doc(alias = "AclOperation")]
    Operation, "operation":
    /// Matches every operation in an ACL. It is never passed to an authorizer.
    All = 2,
    /// Consuming from a topic, and joining or committing for a group.
    Read = 3,
    /// Producing to a topic, or using a transactional ID.
    Write = 4,
    /// Creating a topic. On a topic resource it covers that name; on the cluster it covers any name.
    Create = 5,
    /// Deleting a topic, some of its records, a group or its offsets.
    Delete = 6,
    /// Adding partitions to a topic; on the cluster, changing ACLs and users, and closing the broker.
    Alter = 7,
    /// Seeing that a resource exists and reading its metadata.
    Describe = 8,
    /// Requests between the nodes of a cluster.
    ClusterAction = 9,
    /// Reading settings.
    DescribeConfigs = 10,
    /// Changing settings.
    AlterConfigs = 11,
    /// Getting a producer ID; applies to the cluster. A principal that may write to at least one topic does not need
    /// it.
    IdempotentWrite = 12,
    /// Taking part in a two-phase commit that an external coordinator decides.
    TwoPhaseCommit = 15,
}

numbered! {
    /// The type of a [`Resource`].
    #[doc(alias = "ResourceType")]
    ResourceKind, "resource type":
    /// A topic.
    Topic = 2,
    /// A consumer group, or a queue.
    Group = 3,
    /// The broker, or the cluster that it is part of.
    Cluster = 4,
    /// A transactional ID, which identifies a transactional producer across restarts.
    TransactionalId = 5,
}

numbered! {
    /// How a [`ResourcePattern`] matches resource names.
    PatternType, "pattern type":
    /// Matches the exact name, or every name if the pattern is `*`.
    Literal = 3,
    /// Matches every name that starts with the pattern.
    Prefixed = 4,
}

impl ResourceKind {
    /// Returns the name of the resource type for use in messages.
    fn display_name(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Group => "group",
            Self::Cluster => "cluster",
            Self::TransactionalId => "transactional id",
        }
    }
}

/// Kafka's fixed name for the cluster resource.
const CLUSTER_NAME: &str = "kafka-cluster";

/// The target of an operation: a topic, a group, a transactional ID or the cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Resource<'a> {
    kind: ResourceKind,
    name: Cow<'a, str>,
}

impl<'a> Resource<'a> {
    /// The cluster resource. For a standalone broker it stands for the broker.
    pub const CLUSTER: Resource<'static> = Resource { kind: ResourceKind::Cluster, name: Cow::Borrowed(CLUSTER_NAME) };

    /// Returns the resource for a stored topic or memory topic. In an ACL, the name `*` matches every topic.
    pub fn topic(name: impl Into<Cow<'a, str>>) -> Self {
        Self::new(ResourceKind::Topic, name)
    }

    /// Returns the resource for a consumer group or queue.
    pub fn group(name: impl Into<Cow<'a, str>>) -> Self {
        Self::new(ResourceKind::Group, name)
    }

    /// Returns the resource for a transactional ID.
    pub fn transactional_id(name: impl Into<Cow<'a, str>>) -> Self {
        Self::new(ResourceKind::TransactionalId, name)
    }

    pub(crate) fn new(kind: ResourceKind, name: impl Into<Cow<'a, str>>) -> Self {
        Self { kind, name: name.into() }
    }

    /// Returns the resource type.
    pub fn kind(&self) -> ResourceKind {
        self.kind
    }

    /// Returns the resource name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a pattern that matches every resource of this type whose name starts with this resource's name.
    pub fn prefixed(self) -> ResourcePattern {
        ResourcePattern { matches: PatternType::Prefixed, ..self.into() }
    }

    /// Converts the resource into one that owns its name.
    pub(crate) fn into_owned(self) -> Resource<'static> {
        Resource { kind: self.kind, name: Cow::Owned(self.name.into_owned()) }
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ResourceKind::Cluster => f.write_str("the cluster"),
            kind => write!(f, "{} {:?}", kind.display_name(), self.name),
        }
    }
}

/// The resources to which an [ACL](crate::Acl) applies: one resource, all with a name prefix, or all of a type.
///
/// ```
/// use headwater::{Resource, ResourcePattern};
/// let orders = ResourcePattern::from(Resource::topic("orders"));
/// assert!(orders.matches(&Resource::topic("orders")) && !orders.matches(&Resource::topic("orders-eu")));
/// assert!(Resource::topic("orders").prefixed().matches(&Resource::topic("orders-eu")));
///
/// let every_topic = ResourcePattern::from(Resource::topic("*"));
/// assert!(every_topic.matches(&Resource::topic("orders")) && !every_topic.matches(&Resource::group("orders")));
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ResourcePattern {
    /// The kind of resource.
    pub kind: ResourceKind,
    /// The resource name, or the name prefix.
    pub name: String,
    /// Whether `name` is a literal name or a prefix.
    pub matches: PatternType,
}

impl ResourcePattern {
    /// The wildcard name, which matches every resource of a type.
    pub(crate) const EVERY: &str = "*";

    /// Returns whether this pattern matches `resource`.
    pub fn matches(&self, resource: &Resource<'_>) -> bool {
        self.kind == resource.kind
            && match self.matches {
                PatternType::Literal => self.name == resource.name || self.name == Self::EVERY,
                PatternType::Prefixed => resource.name.starts_with(&self.name),
            }
    }

    /// Returns whether this pattern matches every resource that `other` matches. Both must have the same resource type.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let is_every = |pattern: &Self| pattern.matches == PatternType::Literal && pattern.name == Self::EVERY;
        match self.matches {
            PatternType::Literal => is_every(self) || other == self,
            PatternType::Prefixed => !is_every(other) && other.name.starts_with(&self.name),
        }
    }
}

impl From<Resource<'_>> for ResourcePattern {
    /// Creates a literal pattern, which matches this one resource, or all of its type if the name is `*`.
    fn from(resource: Resource<'_>) -> Self {
        Self { kind: resource.kind, name: resource.name.into_owned(), matches: PatternType::Literal }
    }
}

impl fmt::Display for ResourcePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.display_name();
        match self.matches {
            PatternType::Literal if self.kind == ResourceKind::Cluster => f.write_str("the cluster"),
            PatternType::Literal if self.name == Self::EVERY => write!(f, "every {kind}"),
            PatternType::Literal => write!(f, "{kind} {:?}", self.name),
            PatternType::Prefixed => write!(f, "every {kind} whose name begins with {:?}", self.name),
        }
    }
}
