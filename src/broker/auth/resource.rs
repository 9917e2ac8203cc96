//! What somebody may or may not do, and with what: operations, resources, and patterns that resources fit.

use std::borrow::Cow;
use std::fmt;

numbered! {
    /// Something that is done with a [`Resource`], by Kafka's names.
    ///
    /// An ACL that allows `Read`, `Write`, `Delete` or `Alter` allows `Describe` as well, and one that allows
    /// `AlterConfigs` allows `DescribeConfigs`. One that denies means just what it says.
    ///
    /// ```
    /// use headwater::Operation;
    /// assert_eq!("describe-configs".parse::<Operation>()?, Operation::DescribeConfigs);
    /// assert!("look".parse::<Operation>().is_err());
    /// # Ok::<(), headwater::Error>(())
    /// ```
    #[doc(alias = "AclOperation")]
    Operation, "operation":
    /// In an ACL, all the others. Nobody is ever asked about it.
    All = 2,
    /// Consuming from a topic, and joining or committing for a group.
    Read = 3,
    /// Producing to a topic, and having a transactional id.
    Write = 4,
    /// Making a topic: the one named, or on the cluster any.
    Create = 5,
    /// Deleting a topic, some of its records, a group or its offsets.
    Delete = 6,
    /// Adding partitions to a topic; on the cluster, changing ACLs and quotas, and closing the broker.
    Alter = 7,
    /// Hearing that it is there, and how it is.
    Describe = 8,
    /// What the nodes of a cluster do among themselves.
    ClusterAction = 9,
    /// Reading settings.
    DescribeConfigs = 10,
    /// Changing settings.
    AlterConfigs = 11,
    /// On the cluster, having a producer id. Whoever may write to any topic needs no permission for it.
    IdempotentWrite = 12,
    /// Taking part in transactions that others decide about.
    TwoPhaseCommit = 15,
}

numbered! {
    /// What kind of thing a [`Resource`] is.
    #[doc(alias = "ResourceType")]
    ResourceKind, "resource type":
    /// A topic.
    Topic = 2,
    /// A consumer group, or a queue.
    Group = 3,
    /// The broker, or the cluster that it is part of.
    Cluster = 4,
    /// The name that a transactional producer has over its restarts.
    TransactionalId = 5,
}

numbered! {
    /// Which resources a [`ResourcePattern`] is about.
    #[doc(alias = "PatternType")]
    NameMatch, "pattern type":
    /// The one of that name; all of them, if the name is `*`.
    Literal = 3,
    /// All whose names begin with it.
    Prefixed = 4,
}

impl ResourceKind {
    /// As a sentence has it.
    fn in_words(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Group => "group",
            Self::Cluster => "cluster",
            Self::TransactionalId => "transactional id",
        }
    }
}

/// The name of the one resource of its kind.
const CLUSTER_NAME: &str = "kafka-cluster";

/// A thing that somebody wants to do something with.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Resource<'a> {
    kind: ResourceKind,
    name: Cow<'a, str>,
}

impl<'a> Resource<'a> {
    /// The cluster, or where there is none the broker.
    pub const CLUSTER: Resource<'static> = Resource { kind: ResourceKind::Cluster, name: Cow::Borrowed(CLUSTER_NAME) };

    /// A topic, in the directory or in memory. In an ACL, `*` is every one.
    pub fn topic(name: impl Into<Cow<'a, str>>) -> Self {
        Self::new(ResourceKind::Topic, name)
    }

    /// A consumer group or queue.
    pub fn group(name: impl Into<Cow<'a, str>>) -> Self {
        Self::new(ResourceKind::Group, name)
    }

    /// The name of a transactional producer.
    pub fn transactional_id(name: impl Into<Cow<'a, str>>) -> Self {
        Self::new(ResourceKind::TransactionalId, name)
    }

    pub(crate) fn new(kind: ResourceKind, name: impl Into<Cow<'a, str>>) -> Self {
        Self { kind, name: name.into() }
    }

    /// What kind of thing it is.
    pub fn kind(&self) -> ResourceKind {
        self.kind
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// All resources of its kind whose names begin with its name.
    pub fn prefixed(self) -> ResourcePattern {
        ResourcePattern { matches: NameMatch::Prefixed, ..self.into() }
    }

    /// The same with a name of its own.
    pub(crate) fn into_owned(self) -> Resource<'static> {
        Resource { kind: self.kind, name: Cow::Owned(self.name.into_owned()) }
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ResourceKind::Cluster => f.write_str("the cluster"),
            kind => write!(f, "{} {:?}", kind.in_words(), self.name),
        }
    }
}

/// The resources that an [ACL](crate::Acl) is about: one, those with a common beginning, or all of a kind.
///
/// ```
/// use headwater::{Resource, ResourcePattern};
/// let orders = ResourcePattern::from(Resource::topic("orders"));
/// assert!(orders.fits(&Resource::topic("orders")) && !orders.fits(&Resource::topic("orders-eu")));
/// assert!(Resource::topic("orders").prefixed().fits(&Resource::topic("orders-eu")));
///
/// let every_topic = ResourcePattern::from(Resource::topic("*"));
/// assert!(every_topic.fits(&Resource::topic("orders")) && !every_topic.fits(&Resource::group("orders")));
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ResourcePattern {
    /// The kind of resource.
    pub kind: ResourceKind,
    /// What the name is, or begins with.
    pub name: String,
    /// Which of the two.
    pub matches: NameMatch,
}

impl ResourcePattern {
    /// The name that stands for all of a kind.
    pub(crate) const EVERY: &str = "*";

    /// Whether it is about this resource.
    pub fn fits(&self, resource: &Resource<'_>) -> bool {
        self.kind == resource.kind
            && match self.matches {
                NameMatch::Literal => self.name == resource.name || self.name == Self::EVERY,
                NameMatch::Prefixed => resource.name.starts_with(&self.name),
            }
    }

    /// Whether it is about everything that another of its kind is about.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let is_every = |pattern: &Self| pattern.matches == NameMatch::Literal && pattern.name == Self::EVERY;
        match self.matches {
            NameMatch::Literal => is_every(self) || other == self,
            NameMatch::Prefixed => !is_every(other) && other.name.starts_with(&self.name),
        }
    }
}

impl From<Resource<'_>> for ResourcePattern {
    /// The one resource, or all of the kind where the name is `*`.
    fn from(resource: Resource<'_>) -> Self {
        Self { kind: resource.kind, name: resource.name.into_owned(), matches: NameMatch::Literal }
    }
}

impl fmt::Display for ResourcePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.in_words();
        match self.matches {
            NameMatch::Literal if self.kind == ResourceKind::Cluster => f.write_str("the cluster"),
            NameMatch::Literal if self.name == Self::EVERY => write!(f, "every {kind}"),
            NameMatch::Literal => write!(f, "{kind} {:?}", self.name),
            NameMatch::Prefixed => write!(f, "every {kind} whose name begins with {:?}", self.name),
        }
    }
}
