//! The order in which a node opens: its options, its directory, its files, and then Raft.

use crate::directory::Directory;
use crate::{Application, Node, OpenError, Options, conversion};

impl<A: Application> Node<A> {
    /// Opens the storage and starts Raft. Does not listen for peers; see [`Node::serve`]. With the files of
    /// an older release, it first waits until the members have converted them.
    ///
    /// Not cancel-safe: a partly opened node leaves its tasks running. Always await it to completion.
    pub async fn open(options: Options) -> Result<Self, OpenError> {
        let config = options
            .timing
            .configuration(&options)
            .map_err(OpenError::Timing)?;
        let directory = Directory::open(&options.dir)?;
        let files = Box::pin(conversion::open_files::<A>(&directory, &options)).await?;
        Self::start(options, config, directory, files).await
    }
}
