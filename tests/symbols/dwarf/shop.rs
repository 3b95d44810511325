// Inlined functions under several callers, closures and generics.
use std::collections::HashMap;

fn mix(x: u64) -> u64 {
    (0..40).fold(x, |x, _| (x ^ (x >> 7)).wrapping_mul(2654435761))
}

#[inline(never)]
fn repeat(job: &mut dyn FnMut(u64)) {
    (0..2000).for_each(job);
}

fn main() {
    let (mut stock, mut prices) = (HashMap::new(), vec![0; 2000]);
    for round in 0..1500 {
        repeat(&mut |id| *stock.entry((id % 500).to_string()).or_insert(0) += 1);
        repeat(&mut |id| prices[id as usize] = mix(id + round));
        prices.sort_by_key(|price| price % 97);
    }
    println!("{} {}", stock.len(), prices[0]);
}
