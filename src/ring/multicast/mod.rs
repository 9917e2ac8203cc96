//! A bounded multicast ring. Several writers publish values, and every group of readers sees each value in place,
//! without a copy. The fast paths take no lock.
//!
//! # Positions
//!
//! All counters are positions, which count up from 0 and are never reused:
//!
//! ```text
//!   gate ≤ every group's head ≤ visible end ≤ tail ≤ granted ≤ gate + capacity
//! ```
//!
//! - `tail` is the next position to be claimed. In a single-writer ring, it is the next position to be published.
//! - The *visible end* is the first position that is not yet published.
//! - A group's `head` is the next position that none of its members has claimed.
//! - `gate` is a lower bound on the positions that any reader may still read. It may be stale, but is never too high.
//! - `granted` is the total capacity that has been granted to writers. A writer takes capacity for several values at
//!   once, as *credit*, and spends it by claiming positions with a plain `fetch_add`. Credit is not tied to a position.
//!   A writer can keep it, use it later or return it, and so never holds a position for which it has no value.
//!
//! A *run* is a range of positions that one reader reads next. A group member protects its run with a *mark*, the
//! lowest position that it still needs. The `prefetch` module describes marks and how runs are recalled.
//!
//! # The path of a value
//!
//! 1. The writer gets credit. Usually it has some left. Otherwise it takes more with one compare-exchange. If none is
//!    available, it locks the groups, advances the gate to the slowest group, and moves lossy groups forward. If the
//!    ring is still full, the topic's `OnFull` policy applies.
//! 2. `send_with` constructs the value now, before a position is claimed.
//! 3. The writer claims a position with a `fetch_add` on the tail. A single writer already knows its next position.
//! 4. The new value replaces the old one in the slot.
//! 5. The writer publishes the value with a `Release` store to the slot's one-byte mark or to the tail, and wakes
//!    sleeping readers. If the ring was closed before this position, it takes the value back. Finally it drops the old
//!    value.
//! 6. Each group finds the value. A sole reader scans up to 256 marks at a time. A group member sets its mark, and
//!    claims values with a compare-exchange on the group's head. It retries if another member was faster.
//! 7. The reader gets the value by reference, or as a clone.
//! 8. The reader releases the slot with a `Release` store to the head or its mark, even if its callback panicked. The
//!    gate advances only when a writer needs space, and until then a new group can still read the value. With
//!    `MemoryRetention::UntilConsumed`, the last reader drops the value here. Otherwise the next writer of the slot
//!    does.
//! 9. A lossy group may miss the value. The writer that needs the slot advances the group's head and records the gap.
//!    The next member to claim a value is told about the gap first.
//!
//! The groups are locked to join, leave or close, and when the ring is full. No value is dropped under that lock.
//!
//! # Invariants
//!
//! - RING-1: a position is only claimed with credit, and credit is only granted up to `gate + capacity`. So when
//!   position `p` is claimed, no reader is still reading the previous value in its slot.
//! - RING-2: a writer has exclusive access to a claimed position until it publishes it. No user code runs in between.
//! - RING-3: a published position below `gate + capacity` holds its value, unless it is at or past the end of a closed
//!   ring, where readers never read (RING-6).
//! - RING-4: a group's head never passes the visible end, and no group starts past it. So the gate does not pass it
//!   either, and a slot is never granted to a second writer while the first is still writing to it.
//! - RING-5: every position that a reader holds is at or above its group's head, or is protected by a mark. A member
//!   stores its mark before the head passes it, and a refresh of the gate loads heads before marks. A member has
//!   exclusive use of its marked run while it is busy. While it is paused, the run can be recalled.
//! - RING-6: a ring is closed at a position. Values below that position are delivered. A writer that published at or
//!   above it takes its value back.
//!
//! # Why a claim can rely on another writer's credit
//!
//! Position `p` is claimed with the `p + 1`th unit of credit to be spent. So at least one of the units spent up to then
//! comes from a grant that ended past `p`, and that grant saw the gate past `p - capacity`. The writer that spent that
//! unit claimed no later than the claim of `p`. Claims are AcqRel operations on `tail`, so the writer of `p` also sees
//! everything that the grant saw.
//!
//! # Design decisions
//!
//! - **Writers use credit instead of checking the tail.** Checking `tail + n ≤ gate + capacity` and then claiming with
//!   `fetch_add` overruns the ring if the claim is delayed. The right to claim is therefore counted separately, in
//!   `granted`, and can be kept or returned. The check is exact, and neither a cancelled future nor closing leaves a
//!   hole.
//! - **There are no tombstones.** A value is constructed before its position is claimed, and the value that it
//!   overwrites is dropped after publication. A panic therefore never leaves a slot half written.
//! - **A ring is closed at a position, not by a flag.** A send that returns `Ok` is therefore always readable.
//! - **A new group starts at the visible end, not at the tail.** If it started past a position that a writer is still
//!   filling, the gate could pass that position.
//! - **Writers, and the members of a group, wait in line** (`ring::turn`). A slot or a value wakes one of them. A reader
//!   that is polled as a stream is always woken, because nothing tells the ring when its task stops waiting.
//! - **Fences are asymmetric** (`sync::Barrier`). Publishing runs the cheap half, and closing and recalling run the
//!   expensive half. `ring::notify` describes the fences of a wait.
//! - **A member looks ahead, but by default does not claim ahead.** It remembers how far values are published, so a claim
//!   of one value is one compare-exchange and touches nothing that writers store to. Claiming ahead would be faster,
//!   but idle members would then have to take values back, and would receive them out of order.

mod cache_hint;
mod slots;
mod config;
mod prefetch;
mod groups;
mod ring;
mod credit;
mod batch_input;
mod writer;
mod reader;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use batch_input::{BatchInput, SliceInput, VecInput};
pub(crate) use config::{DropPolicy, RingConfig};
pub(crate) use groups::{JoinOptions, Start};
pub(crate) use reader::{ReadError, Reader};
pub(crate) use ring::Ring;
pub(crate) use slots::Layout;
pub(crate) use writer::Writer;
