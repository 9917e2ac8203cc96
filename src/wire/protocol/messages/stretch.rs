//! Generates requests in which one array or string has a chosen length, for tests of the listener's memory.
#![cfg_attr(not(all(feature = "listener", target_os = "linux")), allow(dead_code))]

use std::sync::LazyLock;

/// The name that a request uses for everything that should exist.
pub(crate) const NAME: &str = "t";
/// The length of a name in [`Filling::LongNames`]. It fits a 16-bit length.
const LONG_NAME_LEN: usize = 30_000;
/// The 32-bit numbers outside the stretched array. It is a valid session timeout.
const OUTER_NUMBER: i64 = 6_000;

static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; 100 << 20]);

/// The values of the fields that are not stretched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filling {
    /// Every element names the same thing, which exists.
    Repeated,
    /// As `Repeated`, but nullable fields within the array are null, which often asks for everything.
    Nulls,
    /// Every element has a name and a number of its own.
    Distinct,
    /// As `Distinct`, with long names outside the array, which a handler might copy for each element.
    LongNames,
}

impl Filling {
    pub(crate) const ALL: [Self; 4] = [Self::Repeated, Self::Nulls, Self::Distinct, Self::LongNames];
}

/// The kind of a field that can be stretched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Site {
    Array,
    String,
}

/// One way to make a request large.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) key: i16,
    pub(crate) version: i16,
    pub(crate) filling: Filling,
    /// The index of the stretched field among the request's arrays and strings. All other arrays have one element.
    pub(crate) site: usize,
    pub(crate) topic_id: [u8; 16],
}

/// The generator of one request, and then its result.
pub(crate) struct Stretch {
    pub(super) shape: Shape,
    len: usize,
    sites_seen: usize,
    /// The index of the stretched array's element that is being generated.
    element: Option<usize>,
    /// What has been stretched. It is `None` if the request has fewer sites.
    pub(crate) stretched: Option<Site>,
    /// The number of elements in all arrays.
    pub(crate) elements: usize,
    pub(crate) frame: Vec<u8>,
}

impl Stretch {
    pub(super) fn new(shape: Shape, len: usize) -> Self {
        Self { shape, len, sites_seen: 0, element: None, stretched: None, elements: 0, frame: Vec::new() }
    }

    /// Returns the length of the next array or string if it is the stretched one.
    fn next_site(&mut self, site: Site) -> Option<usize> {
        self.sites_seen += 1;
        let is_chosen = self.sites_seen == self.shape.site + 1;
        is_chosen.then(|| {
            self.stretched = Some(site);
            self.len
        })
    }

    fn distinct_index(&self) -> Option<usize> {
        self.element.filter(|_| matches!(self.shape.filling, Filling::Distinct | Filling::LongNames))
    }

    /// Returns the length of the next array, and whether it is the stretched one.
    pub(super) fn array(&mut self) -> (usize, bool) {
        let len = self.next_site(Site::Array);
        self.elements += len.unwrap_or(1);
        (len.unwrap_or(1), len.is_some())
    }

    pub(super) fn set_element(&mut self, element: Option<usize>) {
        self.element = element;
    }

    pub(super) fn is_null(&self) -> bool {
        self.shape.filling == Filling::Nulls && self.element.is_some()
    }

    /// Returns a number of `size` bytes.
    pub(super) fn number(&self, size: usize) -> i64 {
        match size {
            // The resource type of a topic.
            1 if self.shape.filling != Filling::Nulls => 2,
            // Asks for a response to Produce.
            2 => 1,
            4 if self.element.is_none() => OUTER_NUMBER,
            4 => self.distinct_index().unwrap_or(0) as i64,
            _ => 0,
        }
    }

    pub(super) fn text(&mut self) -> String {
        if let Some(len) = self.next_site(Site::String) {
            return NAME.repeat(len);
        }
        match self.distinct_index() {
            Some(index) => format!("{index:06}"),
            None if self.shape.filling == Filling::LongNames => NAME.repeat(LONG_NAME_LEN),
            None => NAME.into(),
        }
    }

    pub(super) fn bytes(&mut self) -> &'static [u8] {
        &ZEROS[..self.next_site(Site::String).unwrap_or(0)]
    }
}
