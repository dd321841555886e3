//! The way to the API: over HTTP, or inside the controller.

use stor_api::calls::Call;

/// Sends calls for objects that may not exist. Each client has its own errors.
pub trait Transport: Sync {
    /// The failure of a request.
    type Error;

    /// Reads an object that may not exist.
    fn find<R: Send>(&self, read: Call<R>) -> impl Future<Output = Result<Option<R>, Self::Error>> + Send;

    /// Deletes an object, unless it is already absent.
    fn delete<R: Send>(&self, call: Call<R>) -> impl Future<Output = Result<(), Self::Error>> + Send {
        async { self.find(call).await.map(drop) }
    }
}
