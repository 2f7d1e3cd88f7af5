//! `http-stream`: request and response bodies of any size. The first error ends a stream.

#![expect(
    unreachable_pub,
    reason = "the generated code exports the resources again, from a module that nobody else sees"
)]

use kuorum_external::{HttpFailure, Request, StreamedDownload, StreamedUpload, UploadError};
use wasmtime::component::Resource;

use super::outbound_http::{label, only_targets};
use crate::bindings::kuorum::policy::http_stream::{Host, HostRequestBody, HostResponseBody, RequestHead, StreamError};
use crate::bindings::kuorum::policy::outbound_http::{self, HttpError, Response};
use crate::instance::HostState;

pub struct RequestBody {
    /// The name of the request in messages.
    label: String,
    /// `None` once it has ended.
    upload: Option<StreamedUpload>,
}

pub struct ResponseBody {
    /// The name of the request in messages.
    label: String,
    /// `None` after an error.
    download: Option<StreamedDownload>,
}

type StreamResult<T> = wasmtime::Result<Result<T, StreamError>>;

impl Host for HostState {
    fn upload(&mut self, head: RequestHead) -> StreamResult<Resource<RequestBody>> {
        let RequestHead { grant, method, path, headers, length } = head;
        let request = Request { grant, method, path, headers, body: Vec::new() };
        let opened = self.with_server(&request, |_, server| {
            let upload = Some(StreamedUpload::open(server, &request, length)?);
            Ok(RequestBody { label: label(server, &request), upload })
        })?;
        match opened {
            Ok(body) => Ok(Ok(self.add_stream(body)?)),
            Err(failure) => Ok(Err(StreamError::Failed(self.http_failed(failure)))),
        }
    }

    fn download(&mut self, request: outbound_http::Request) -> StreamResult<(Response, Resource<ResponseBody>)> {
        let request = Request::from(request);
        let opened = self.with_server(&request, |_, server| {
            let (response, download) = StreamedDownload::open(server, &request)?;
            Ok((response, ResponseBody { label: label(server, &request), download }))
        })?;
        match opened {
            Ok((response, body)) if body.download.is_some() => {
                Ok(Ok((self.received(response)?, self.add_stream(body)?)))
            }
            Ok((refusal, _)) => Ok(Err(StreamError::Refused(self.received(refusal)?))),
            Err(failure) => Ok(Err(StreamError::Failed(self.http_failed(failure)))),
        }
    }

    fn granted_path(&mut self, grant: String) -> wasmtime::Result<Option<String>> {
        self.count_host_call(grant.len())?;
        Ok(self.plugin.access.server(&grant).map(|server| server.path().to_owned()))
    }
}

impl HostState {
    /// Adds a stream to the instance. One too many traps the plugin.
    fn add_stream<T: Send + 'static>(&mut self, stream: T) -> wasmtime::Result<Resource<T>> {
        self.streams
            .push(stream)
            .map_err(|_| wasmtime::Error::msg("it has too many HTTP streams open: drop those that have ended"))
    }

    /// Runs a step of an upload. The step returns the upload if it goes on.
    fn upload_step<T>(
        &mut self,
        body: &Resource<RequestBody>,
        step: impl FnOnce(StreamedUpload) -> Result<(T, Option<StreamedUpload>), UploadError>,
    ) -> StreamResult<T> {
        let outcome = match self.streams.get_mut(body)?.upload.take() {
            Some(upload) => {
                self.external_io(|_| step(upload))?.unwrap_or_else(|| Err(UploadError::Failed(only_targets())))
            }
            None => Err(UploadError::Failed(has_ended())),
        };
        let RequestBody { label, upload } = self.streams.get_mut(body)?;
        let error = match outcome {
            Ok((done, next)) => {
                *upload = next;
                return Ok(Ok(done));
            }
            Err(error) => error,
        };
        let label = label.clone();
        Ok(Err(match error {
            UploadError::Failed(failure) => StreamError::Failed(self.http_failed(failure.within(&label))),
            UploadError::Refused(response) => StreamError::Refused(self.received(response)?),
            UploadError::WrongLength { announced, written } => {
                let text = format!("{label}: the plugin announced {announced} bytes, but wrote {written}");
                self.http_failed(HttpFailure::denied(text));
                StreamError::WrongLength
            }
        }))
    }
}

impl HostRequestBody for HostState {
    fn write(&mut self, body: Resource<RequestBody>, chunk: Vec<u8>) -> StreamResult<()> {
        self.count_host_call(chunk.len())?;
        self.upload_step(&body, |mut upload| Ok((upload.write(chunk)?, Some(upload))))
    }

    fn finish(&mut self, body: Resource<RequestBody>) -> StreamResult<Response> {
        self.count_host_call(0)?;
        match self.upload_step(&body, |upload| Ok((upload.finish()?, None)))? {
            Ok(response) => self.received(response).map(Ok),
            Err(error) => Ok(Err(error)),
        }
    }

    fn drop(&mut self, body: Resource<RequestBody>) -> wasmtime::Result<()> {
        let body = self.streams.delete(body)?;
        self.external_io(|_| drop(body)).map(drop)
    }
}

impl HostResponseBody for HostState {
    fn read(&mut self, body: Resource<ResponseBody>, max: u32) -> wasmtime::Result<Result<Vec<u8>, HttpError>> {
        self.count_host_call(0)?;
        let mut download = self.streams.get_mut(&body)?.download.take();
        let read = self.external_io(|_| download.as_mut().ok_or_else(has_ended)?.read(max))?;
        let body = self.streams.get_mut(&body)?;
        match read.unwrap_or_else(|| Err(only_targets())) {
            Ok(chunk) => {
                body.download = download;
                self.count_copied(chunk.len())?;
                Ok(Ok(chunk))
            }
            Err(failure) => {
                let failure = failure.within(&body.label);
                Ok(Err(self.http_failed(failure)))
            }
        }
    }

    fn drop(&mut self, body: Resource<ResponseBody>) -> wasmtime::Result<()> {
        self.streams.delete(body)?;
        Ok(())
    }
}

fn has_ended() -> HttpFailure {
    HttpFailure::denied("the stream has ended already")
}
