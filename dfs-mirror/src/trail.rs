//! Paths that share their directories, so that the memory of a walk does not grow with the square of its depth.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::rc::Rc;

use dfs_proto::meta::Name;

/// A path below the mirrored directory. The default is that directory.
#[derive(Clone, Default)]
pub(crate) struct Trail(Option<Rc<(Trail, Name)>>);

impl Trail {
    pub(crate) fn child(&self, name: &Name) -> Trail {
        Trail(Some(Rc::new((self.clone(), name.clone()))))
    }

    pub(crate) fn is_root(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn to_path(&self) -> PathBuf {
        let upwards = std::iter::successors(self.0.as_deref(), |(parent, _)| parent.0.as_deref());
        let names = Vec::from_iter(upwards.map(|(_, name)| OsStr::from_bytes(name)));
        if self.is_root() { ".".into() } else { names.into_iter().rev().collect() }
    }
}
