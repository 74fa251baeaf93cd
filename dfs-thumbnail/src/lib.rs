//! Renders the thumbnail of a JPEG, PNG, GIF or WebP picture.
//!
//! The decoders are generic, so they are compiled in the crate that calls them. As a crate of its own, this code is
//! optimised also in the profiles in which the gateway is not. It bounds pixels; the caller bounds time and memory.

use std::io::Cursor;

use image::codecs::jpeg::JpegEncoder;
use image::codecs::png::PngEncoder;
use image::error::{LimitError, LimitErrorKind};
use image::metadata::Orientation;
use image::{DynamicImage, ImageDecoder, ImageError, ImageReader, imageops};

/// The most pixels of a picture. A photo of 64 megapixels fits.
const PIXELS_MAX: u64 = 8192 * 8192;
/// The longest side of a thumbnail: twice a tile's width, for dense screens.
const SIDE_MAX: u32 = 384;
const JPEG_QUALITY: u8 = 80;

/// Returns an upright thumbnail without metadata: a PNG if the picture can be transparent, and otherwise a JPEG.
/// The format is recognised by the contents. Of an animation, the first frame is used.
pub fn render(picture: &[u8]) -> Result<Vec<u8>, ImageError> {
    let mut decoder = ImageReader::new(Cursor::new(picture)).with_guessed_format()?.into_decoder()?;
    let (width, height) = decoder.dimensions();
    if !(1..=PIXELS_MAX).contains(&(u64::from(width) * u64::from(height))) {
        return Err(ImageError::Limits(LimitError::from_kind(LimitErrorKind::DimensionError)));
    }
    let orientation = decoder.orientation().unwrap_or(Orientation::NoTransforms);
    let mut small = shrink(DynamicImage::from_decoder(decoder)?);
    small.apply_orientation(orientation);
    let mut encoded = Vec::new();
    if small.has_alpha() {
        small.into_rgba8().write_with_encoder(PngEncoder::new(&mut encoded))?;
    } else {
        small.into_rgb8().write_with_encoder(JpegEncoder::new_with_quality(&mut encoded, JPEG_QUALITY))?;
    }
    Ok(encoded)
}

fn shrink(picture: DynamicImage) -> DynamicImage {
    let longest = picture.width().max(picture.height());
    if longest <= SIDE_MAX {
        return picture;
    }
    let scale = |side: u32| {
        let scaled = (u64::from(side) * u64::from(SIDE_MAX)).div_ceil(longest.into());
        u32::try_from(scaled).unwrap_or(SIDE_MAX)
    };
    let (width, height) = (scale(picture.width()), scale(picture.height()));
    // The generic function is compiled here, with optimisation, and the method is not.
    match &picture {
        DynamicImage::ImageRgb8(pixels) => imageops::thumbnail(pixels, width, height).into(),
        DynamicImage::ImageRgba8(pixels) => imageops::thumbnail(pixels, width, height).into(),
        DynamicImage::ImageLuma8(pixels) => imageops::thumbnail(pixels, width, height).into(),
        _ => picture.thumbnail_exact(width, height),
    }
}
