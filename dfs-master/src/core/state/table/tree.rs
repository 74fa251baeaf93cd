//! The two index levels of a copy-on-write table: a sorted list of nodes, each with up to 512 pages of 64 ids.
//!
//! It finds, copies and frees pages without interpreting them. Both levels are stored without gaps, so memory use
//! depends on the number of ids, not on the distance between them.

use std::sync::Arc;

/// The number of ids in a page, so that its bitmap is one word.
pub(crate) const PAGE_SLOTS: usize = 64;
const PAGE_BITS: u32 = 6;
/// A node has 512 pages. Cloning the table increments one reference count per node, and the first change to a node
/// afterwards increments one per page. With 512, both take microseconds at 10 million entries.
const NODE_BITS: u32 = 9;
const NODE_WORDS: usize = 1 << (NODE_BITS - 6);

/// The interface that the tree needs from a leaf page.
pub(crate) trait Page: Clone + Default {
    fn is_empty(&self) -> bool;
}

#[derive(Clone, Debug)]
pub(crate) struct Tree<P> {
    /// The nodes, sorted by number. A node's number is an id without its low 15 bits.
    roots: Vec<(u64, Arc<Node<P>>)>,
}

#[derive(Clone, Debug)]
struct Node<P> {
    /// Bit `n` says whether page `n` is in `pages`.
    used: [u64; NODE_WORDS],
    pages: Vec<Arc<P>>,
}

impl<P> Default for Tree<P> {
    fn default() -> Tree<P> {
        Tree { roots: Vec::new() }
    }
}

/// An id split into its position at each level.
#[derive(Clone, Copy)]
struct Position {
    root: u64,
    word: usize,
    bit: u32,
    slot: u32,
}

impl Position {
    fn of(id: u64) -> Position {
        let page = id >> PAGE_BITS;
        Position {
            root: page >> NODE_BITS,
            word: low_bits(page >> 6, NODE_BITS - 6) as usize,
            bit: low_bits(page, 6),
            slot: low_bits(id, PAGE_BITS),
        }
    }
}

/// Returns the low `bits` of a value. `bits` must be below 32.
fn low_bits(value: u64, bits: u32) -> u32 {
    u32::try_from(value & ((1 << bits) - 1)).unwrap_or(0)
}

impl<P> Node<P> {
    fn has(&self, position: Position) -> bool {
        self.used[position.word] >> position.bit & 1 == 1
    }

    /// Returns the page's index in `pages`, if it exists.
    fn find(&self, position: Position) -> Option<usize> {
        self.has(position).then(|| self.rank(position))
    }

    fn rank(&self, position: Position) -> usize {
        let before: u32 = self.used[..position.word].iter().map(|word| word.count_ones()).sum();
        before as usize + super::rank(self.used[position.word], position.bit)
    }
}

impl<P: Page> Tree<P> {
    #[cfg(test)]
    pub(crate) fn root_count(&self) -> usize {
        self.roots.len()
    }

    fn root(&self, number: u64) -> Result<usize, usize> {
        // Ids are dense in nearly every table: the number is then the position.
        if let Ok(guess) = usize::try_from(number)
            && self.roots.get(guess).is_some_and(|root| root.0 == number)
        {
            return Ok(guess);
        }
        self.roots.binary_search_by_key(&number, |root| root.0)
    }

    /// Returns an id's page and its slot in that page.
    pub(crate) fn page(&self, id: u64) -> Option<(&P, u32)> {
        let position = Position::of(id);
        let node = &self.roots[self.root(position.root).ok()?].1;
        Some((&**node.pages.get(node.find(position)?)?, position.slot))
    }

    /// Like [`Tree::page`], but mutable. Copies the node and the page if they are shared.
    pub(crate) fn page_mut(&mut self, id: u64) -> Option<(&mut P, u32)> {
        let position = Position::of(id);
        let root = self.root(position.root).ok()?;
        let node = Arc::make_mut(&mut self.roots[root].1);
        let at = node.find(position)?;
        Some((Arc::make_mut(node.pages.get_mut(at)?), position.slot))
    }

    /// Like [`Tree::page_mut`], but creates a missing page.
    pub(crate) fn page_or_new(&mut self, id: u64) -> (&mut P, u32) {
        let position = Position::of(id);
        let root = self.root(position.root).unwrap_or_else(|at| {
            let node = Node { used: [0; NODE_WORDS], pages: Vec::new() };
            self.roots.insert(at, (position.root, Arc::new(node)));
            at
        });
        let node = Arc::make_mut(&mut self.roots[root].1);
        let at = node.rank(position);
        if !node.has(position) {
            node.pages.insert(at, Arc::new(P::default()));
            node.used[position.word] |= 1 << position.bit;
        }
        (Arc::make_mut(&mut node.pages[at]), position.slot)
    }

    /// Frees the page of an id, and its node if that was its last.
    pub(crate) fn drop_page(&mut self, id: u64) {
        let position = Position::of(id);
        let Ok(root) = self.root(position.root) else { return };
        let node = Arc::make_mut(&mut self.roots[root].1);
        let Some(at) = node.find(position) else { return };
        debug_assert!(node.pages[at].is_empty(), "a page with entries is not dropped");
        node.pages.remove(at);
        node.used[position.word] &= !(1 << position.bit);
        if node.pages.is_empty() {
            self.roots.remove(root);
        }
    }

    /// Returns the pages from the one that contains `id` on, each with its first id.
    pub(crate) fn pages_from(&self, id: u64) -> impl Iterator<Item = (u64, &P)> {
        let page = id >> PAGE_BITS;
        let first = self.roots.partition_point(|root| root.0 < page >> NODE_BITS);
        self.roots[first..]
            .iter()
            .flat_map(|(number, node)| {
                let numbers = node
                    .used
                    .iter()
                    .zip(0_u64..)
                    .flat_map(move |(word, at)| super::ids_of((number << NODE_BITS) + (at << 6), *word));
                numbers.zip(&node.pages)
            })
            .skip_while(move |(number, _)| *number < page)
            .map(|(number, page)| (number << PAGE_BITS, &**page))
    }
}
