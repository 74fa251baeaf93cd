//! Connects the operations of `s3s` to their implementations.

use std::sync::Arc;

use axum::http::HeaderMap;
use s3s::{S3, S3Request, S3Response, S3Result, TrailingHeaders, dto};

use super::error::{Result, ensure};
use super::guard::Query;
use super::{buckets, complete, copy, delete, dirs, list, multipart, read, write};
use crate::accounts::User;
use crate::gateway::Gateway;
use crate::server::Peer;

#[derive(Debug)]
pub(super) struct Service {
    pub(super) gateway: Arc<Gateway>,
    pub(super) locks: dirs::Locks,
}

/// An authenticated request, without the input that `s3s` has parsed.
pub(super) struct Call<'a> {
    pub(super) service: &'a Service,
    pub(super) user: Arc<User>,
    pub(super) query: Query,
    pub(super) headers: HeaderMap,
    /// Present if the body is `aws-chunked`.
    pub(super) trailers: Option<TrailingHeaders>,
    /// The region for which the request is signed.
    pub(super) region: Option<String>,
    /// Counts the operation against `--max-requests` even after its client has disconnected.
    _peer: Option<Peer>,
}

impl Call<'_> {
    /// Enforces `--max-file-size`.
    pub(super) fn check_size(&self, size: u64) -> Result<()> {
        let limit = self.service.gateway.config.max_file_size;
        ensure!(
            size <= limit,
            EntityTooLarge,
            "{size} bytes exceed this gateway's limit of {limit} for an object"
        );
        Ok(())
    }
}

impl Service {
    pub(super) fn new(gateway: Arc<Gateway>) -> Service {
        Service { gateway, locks: dirs::Locks::default() }
    }

    fn split<T>(&self, mut request: S3Request<T>) -> (Call<'_>, T) {
        let call = Call {
            service: self,
            user: request.extensions.remove().expect("the access check has added the user"),
            query: request.extensions.remove().unwrap_or_default(),
            headers: request.headers,
            trailers: request.trailing_headers,
            region: request.region.map(|region| region.as_str().to_owned()),
            _peer: request.extensions.remove(),
        };
        (call, request.input)
    }
}

macro_rules! operations {
    ($($method:ident($input:ident) -> $output:ident = $run:path;)+) => {
        #[async_trait::async_trait]
        impl S3 for Service {
            async fn get_object(&self, request: S3Request<dto::GetObjectInput>) -> S3Result<S3Response<dto::GetObjectOutput>> {
                let (call, input) = self.split(request);
                Ok(read::get(&call, input).await?)
            }

            async fn head_object(&self, request: S3Request<dto::HeadObjectInput>) -> S3Result<S3Response<dto::HeadObjectOutput>> {
                let (call, input) = self.split(request);
                Ok(read::head(&call, input).await?)
            }

            $(async fn $method(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                let (call, input) = self.split(request);
                Ok(S3Response::new($run(&call, input).await?))
            })+
        }
    };
}

operations! {
    list_buckets(ListBucketsInput) -> ListBucketsOutput = buckets::list;
    create_bucket(CreateBucketInput) -> CreateBucketOutput = buckets::create;
    head_bucket(HeadBucketInput) -> HeadBucketOutput = buckets::head;
    get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput = buckets::location;
    get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput = buckets::versioning;
    delete_bucket(DeleteBucketInput) -> DeleteBucketOutput = buckets::delete;
    list_objects(ListObjectsInput) -> ListObjectsOutput = list::v1;
    list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output = list::v2;
    get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput = read::attributes;
    get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput = read::tagging;
    put_object(PutObjectInput) -> PutObjectOutput = write::put;
    copy_object(CopyObjectInput) -> CopyObjectOutput = copy::object;
    delete_object(DeleteObjectInput) -> DeleteObjectOutput = delete::one;
    delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput = delete::many;
    create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput = multipart::create;
    upload_part(UploadPartInput) -> UploadPartOutput = multipart::put_part;
    upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput = copy::part;
    list_parts(ListPartsInput) -> ListPartsOutput = multipart::list_parts;
    list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput = multipart::list_uploads;
    abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput = multipart::abort;
    complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput = complete::complete;
}
