//! Speaks for the consumers of a node, or of a visitor, to whoever coordinates their groups.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::broker::group::member::MemberId;
use crate::broker::group::remote::admin_messages::{Findings, Inquiry};
use crate::broker::group::remote::client::Post;
use crate::broker::group::remote::member_messages::{Answer, Arrival, Refused};
use crate::broker::group::restored::SEAT_TIMEOUT;
use crate::cluster::node::Node;
use crate::cluster::proposals::Proposals;
use crate::cluster::protocol::node::{Request, TRY, decode, encode};
use crate::cluster::raft::NodeId;
use crate::cluster::rpc::Lane;
use crate::common::error::{Error, Result};
use crate::net::task::unless;

/// How long an answer may be waited for where there is nothing to say.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// How long to wait where nobody coordinates.
const PAUSE: Duration = Duration::from_millis(50);
/// A node that is taken for the coordinator and refuses a member for this long runs a release that stores no members.
const REFUSAL_MAX: Duration = Duration::from_secs(1);
/// How long a coordinator that begins may read what was committed.
const BEGIN_MAX: Duration = Duration::from_secs(30);

/// Somebody who can reach the coordinator.
pub(crate) trait Courier: Send + Sync + 'static {
    /// Who coordinates the groups, as far as is known.
    fn coordinator(&self) -> Option<NodeId>;

    /// Asks the coordinator; `None` if it has no answer.
    fn ask(
        self: &Arc<Self>,
        coordinator: NodeId,
        request: &Request,
        patience: Duration,
    ) -> impl Future<Output = Option<Vec<u8>>> + Send;

    /// A number for a member, that no other has.
    fn draw_seat(&self) -> u64;

    fn proposals(&self) -> &Arc<Proposals>;
}

async fn ask<T: DeserializeOwned>(
    courier: &Arc<impl Courier>,
    coordinator: NodeId,
    request: &Request,
    patience: Duration,
) -> Option<T> {
    decode(&courier.ask(coordinator, request, patience).await?)
}

/// A post that is carried. Where nobody carries it any more its consumer is told, also if nobody has begun to.
pub(crate) struct Carried(pub(crate) Arc<Post>);

impl Drop for Carried {
    fn drop(&mut self) {
        self.0.end(Error::Closed { what: "the broker" });
    }
}

/// Sees to a post until its consumer has left it, or it has ended.
pub(crate) async fn carry(courier: Arc<impl Courier>, carried: Carried) {
    let post = &*carried.0;
    loop {
        let seat = courier.draw_seat();
        let Some((coordinator, member)) = sit(&courier, post, seat).await else { return };
        match speak(&courier, post, coordinator, seat, member).await {
            Ok(coordinator) => {
                // Where these are lost it is missed after a while.
                let last = Request::Call { seat, call: post.call(), hold_ms: 0 };
                let _: Option<Result<Answer, Refused>> = ask(&courier, coordinator, &last, TRY).await;
                let _: Option<()> = ask(&courier, coordinator, &Request::Rise(seat), TRY).await;
                if let Some(next) = courier.coordinator().filter(|next| *next != coordinator) {
                    let _: Option<()> = ask(&courier, next, &Request::Rise(seat), TRY).await;
                }
                return;
            }
            // Who reads alone goes on where it is, if nobody else was faster.
            Err(Refused::NotCoordinator | Refused::Evicted { .. }) if post.arrival == Arrival::Alone => {
                post.begin_anew()
            }
            Err(refused) => return post.end(refused.explain(&post.group)),
        }
    }
}

/// Has whoever coordinates by now look into something.
pub(crate) async fn inquire(courier: &Arc<impl Courier>, inquiry: Inquiry) -> Result<Findings> {
    let since = Instant::now();
    let group = inquiry.group().to_owned();
    let request = Request::Inquire(inquiry);
    loop {
        let found: Option<Result<Findings, Refused>> = match courier.coordinator() {
            Some(coordinator) => ask(courier, coordinator, &request, BEGIN_MAX).await,
            None => None,
        };
        match found {
            Some(Ok(found)) => return Ok(found),
            Some(Err(refused)) if refused != Refused::NotCoordinator => return Err(refused.explain(&group)),
            _ if since.elapsed() > courier.proposals().patience() => return Err(courier.proposals().late()),
            _ => sleep(PAUSE).await,
        }
    }
}

/// Makes the consumer a member, wherever that is possible by now.
async fn sit(courier: &Arc<impl Courier>, post: &Post, seat: u64) -> Option<(NodeId, MemberId)> {
    let since = Instant::now();
    let request = Request::Sit { seat, group: post.group.clone(), spec: post.spec.clone(), arrival: post.arrival };
    while !post.has_left() {
        let coordinator = courier.coordinator();
        let seated: Option<Result<u64, Refused>> = match coordinator {
            Some(coordinator) => ask(courier, coordinator, &request, BEGIN_MAX).await,
            None => None,
        };
        match (coordinator, seated) {
            (Some(coordinator), Some(Ok(member))) => return Some((coordinator, MemberId(member))),
            (_, Some(Err(refused))) if refused != Refused::NotCoordinator => {
                post.end(refused.explain(&post.group));
                return None;
            }
            _ if post.arrival != Arrival::Again && since.elapsed() > courier.proposals().patience() => {
                post.end(courier.proposals().late());
                return None;
            }
            _ => sleep(PAUSE).await,
        }
    }
    None
}

/// Carries calls and answers until the consumer has left, and follows a member to the next coordinator. Returns the node
/// that it called last.
///
/// # Errors
/// Why it is a member no more.
async fn speak(
    courier: &Arc<impl Courier>,
    post: &Post,
    mut coordinator: NodeId,
    seat: u64,
    member: MemberId,
) -> Result<NodeId, Refused> {
    let hold = HOLD_MAX.min(post.spec.poll_timeout / 3);
    let hold_ms = u32::try_from(hold.as_millis()).expect("it is a second at most");
    let (mut heard, mut refused_since) = (Instant::now(), None);
    while !post.has_left() {
        let call = post.call();
        let has_time = call.errands.is_empty();
        let request = Request::Call { seat, call, hold_ms };
        let asking = ask::<Result<Answer, Refused>>(courier, coordinator, &request, hold + TRY);
        let answer = match has_time {
            true => unless(post.until_call(), asking).await,
            false => Some(asking.await),
        };
        let is_member = post.arrival != Arrival::Alone;
        match answer {
            Some(Some(Err(Refused::NotCoordinator))) if is_member => {
                // The next call asks for the seat to be resumed.
                post.begin_anew();
                refused_since.get_or_insert_with(Instant::now);
            }
            Some(Some(answer)) => {
                post.hear(member, answer?);
                (heard, refused_since) = (Instant::now(), None);
                continue;
            }
            Some(None) => refused_since = None,
            // There is something to say meanwhile.
            None => continue,
        }
        match courier.coordinator().filter(|next| *next != coordinator) {
            Some(next) if is_member => (coordinator, refused_since) = (next, None),
            Some(_) => return Err(Refused::NotCoordinator),
            None => sleep(PAUSE).await,
        }
        let is_refused = refused_since.is_some_and(|since| since.elapsed() > REFUSAL_MAX);
        if heard.elapsed() > SEAT_TIMEOUT || (is_refused && courier.coordinator() == Some(coordinator)) {
            return Err(Refused::NotCoordinator);
        }
    }
    Ok(coordinator)
}

impl Courier for Node {
    fn coordinator(&self) -> Option<NodeId> {
        self.rafts().first()?.metrics().borrow().current_leader
    }

    async fn ask(self: &Arc<Self>, coordinator: NodeId, request: &Request, patience: Duration) -> Option<Vec<u8>> {
        if self.is(coordinator) {
            return timeout(patience, Arc::clone(self).answer(false, encode(request))).await.ok();
        }
        let address = self.address_of(0, coordinator)?;
        self.routes().call(&address, Lane::News, request, patience).await.ok()
    }

    fn draw_seat(&self) -> u64 {
        self.seats().draw(&self.config().name, || self.registry().home().fs.random())
    }

    fn proposals(&self) -> &Arc<Proposals> {
        Self::proposals(self)
    }
}
