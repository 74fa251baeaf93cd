//! The single-threaded runtime on which a command's connections run.

/// A runtime that is dropped without waiting for name lookups. A search for the leader can end while a lookup of
/// another master's name is still blocked.
#[derive(Debug)]
pub(crate) struct Runtime(Option<tokio::runtime::Runtime>);

impl Runtime {
    pub(crate) fn new() -> std::io::Result<Runtime> {
        tokio::runtime::Builder::new_current_thread().enable_all().build().map(Some).map(Runtime)
    }

    pub(crate) fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.0.as_ref().expect("present until dropped").block_on(future)
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
