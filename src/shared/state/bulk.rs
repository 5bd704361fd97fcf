//! Removes many items of a tree together, and leaves their drop to the caller.

use std::borrow::Borrow;
use std::collections::BTreeMap;

/// Moves the items from one key up to another one into their own map, without visiting each of them.
pub(super) fn take_range<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V>(
    map: &mut BTreeMap<K, V>,
    from: &Q,
    end: &Q,
) -> BTreeMap<K, V> {
    let mut taken = map.split_off(from);
    map.append(&mut taken.split_off(end));
    taken
}

/// Returns the items that the function selects, and builds the tree again from the others.
pub(super) fn take_if<C, T>(tree: &mut C, is_taken: impl FnMut(&T) -> bool) -> Vec<T>
where
    C: Default + IntoIterator<Item = T> + FromIterator<T>,
{
    let (taken, rest): (Vec<T>, Vec<T>) = std::mem::take(tree).into_iter().partition(is_taken);
    *tree = rest.into_iter().collect();
    taken
}
