//! Log adapter for khata-rs, which follows Chronicle Queue's design: one file per day, written through a memory map.

use std::ops::ControlFlow;
use std::path::Path;

use khata_rs::{Queue, Writer};
use parking_lot::Mutex;

use crate::harness::{Batch, Calls, Card, Level, Log, Peer, Producer, Result, Synced, Tally, Watch};

pub(crate) struct Khata;

/// Size of one day's file. A full file rejects appends until midnight. The file is sparse, so unused space costs
/// nothing.
const FILE_BYTES: usize = 8 << 30;

impl Peer for Khata {
    type Log = KhataLog;

    fn card(&self) -> Card {
        Card {
            name: "khata-rs",
            package: "khata-rs",
            check: "CRC-16, written; never checked by its reader",
            appended: Some("page cache, through the map"),
            synced: Synced::By("msync of the whole map"),
            batch_loops: &[Level::Appended, Level::Synced],
            follows: true,
            returns_early: false,
            notes: &[
                "one fixed-size file per day (8 GiB here); a full file rejects appends until midnight",
                "designed for one producer; here several share a lock around `write`, and sync outside it",
                "CRC-16 is off by default and on here; the queue's reader does not verify it",
                "recovery scans every record's header",
            ],
        }
    }

    fn open(&self, dir: &Path, level: Level, _calls: Calls) -> Result<KhataLog> {
        let queue = Queue::new(dir).block_size(FILE_BYTES).checksums(true).build()?;
        // Leak the queue. Closing it would sync gigabytes that the benchmark does not need.
        let queue = Box::leak(Box::new(queue));
        // Open the file with a first writer. Threads that opened it concurrently would each get their own mapping and
        // tail.
        std::mem::forget(queue.writer()?);
        Ok(KhataLog { queue, pen: Mutex::new(()), level })
    }
}

pub(crate) struct KhataLog {
    queue: &'static Queue,
    /// Lock held while writing a record, because the store supports only one writer at a time.
    pen: Mutex<()>,
    level: Level,
}

impl Log for KhataLog {
    type Producer<'a> = Appender<'a>;

    fn producer(&self) -> Result<Appender<'_>> {
        // Leak the writer, because dropping it syncs the whole memory map.
        Ok(Appender { log: self, writer: Box::leak(Box::new(self.queue.writer()?)) })
    }

    fn read_all(&self, tally: &mut Tally) -> Result<()> {
        let mut reader = self.queue.reader()?;
        reader.rewind()?;
        while let Some(record) = reader.read()? {
            tally.add(record);
        }
        Ok(())
    }

    fn follow(&self, watch: &mut Watch) -> Result<()> {
        let mut reader = self.queue.reader()?;
        reader.rewind()?;
        loop {
            let go_on = match reader.read()? {
                Some(record) => watch.saw(record),
                None => watch.idle(),
            };
            if go_on == ControlFlow::Break(()) {
                return Ok(());
            }
        }
    }
}

pub(crate) struct Appender<'a> {
    log: &'a KhataLog,
    writer: &'static mut Writer<'static>,
}

impl Appender<'_> {
    fn await_level(&self) -> Result<()> {
        match self.log.level {
            Level::Appended => Ok(()),
            Level::Synced => Ok(self.writer.flush()?),
        }
    }
}

impl Producer for Appender<'_> {
    fn send(&mut self, record: &[u8]) -> Result<()> {
        let pen = self.log.pen.lock();
        self.writer.write(record)?;
        drop(pen);
        self.await_level()
    }

    fn send_batch(&mut self, batch: Batch<'_>) -> Result<()> {
        // Only khata's low-level store has a batch call. Its queue, which rolls the daily files, has none.
        let pen = self.log.pen.lock();
        for record in batch.records() {
            self.writer.write(record)?;
        }
        drop(pen);
        self.await_level()
    }
}
