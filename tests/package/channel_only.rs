//! A program that has only a bounded channel. `run` checks its size and what it links.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (sender, receiver) = headwater::channel::bounded(4);
    std::thread::spawn(move || (0..10_u32).try_for_each(|value| sender.send(value)));
    let mut total = 0;
    for value in receiver {
        total += value?.ack()?;
    }
    println!("{total}");
    Ok(())
}
