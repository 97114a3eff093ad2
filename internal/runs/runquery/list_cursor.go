package runquery

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A cursor may be given to a customer, so it must not name a run that the filter has rejected. It therefore holds a public position: the
// last run that was returned, or the beginning of the millisecond that the listing has reached. The next page examines the skipped runs of
// that millisecond again.
//
// If those runs fill a whole page, the public position cannot advance. The cursor then also holds the last examined ID, encrypted. That
// part only saves work: without it, the listing continues from the public position, and neither repeats nor misses a run.

const sealedIDSeparator = "."

// fillPageHidingSkippedRuns is like fillPage, but its cursor has no ID of a skipped run. public and sealedID are the parts of a cursor.
func (q *Queue) fillPageHidingSkippedRuns(
	ctx context.Context, next candidateReader, f Filter, public listPosition, sealedID string, limit, maxExamined int,
) (*Page, error) {
	at, err := q.unsealPosition(ctx, next, public, sealedID)
	if err != nil {
		return nil, err
	}
	page, err := fillPage(next, f, at, limit, maxExamined)
	if err != nil || page.Next == "" {
		return page, err
	}
	reached := public
	if len(page.Rows) > 0 {
		reached = page.lastRow
	}
	if !reached.sharesTimeWith(page.lastExamined) {
		reached = page.lastExamined.beforeItsTime()
	}
	page.Next = reached.encodeCursor(f.cursorDigest())
	if reached != public {
		return page, nil
	}
	seal, _, err := q.cipherAfter(ctx, next, public)
	if seal != nil {
		page.Next += sealedIDSeparator + base64.RawURLEncoding.EncodeToString(seal.Seal(nil, nil, []byte(page.lastExamined.runID), nil))
	}
	return page, err
}

// unsealPosition returns the position of the run whose ID is sealed, or public if there is none or its key has changed.
func (q *Queue) unsealPosition(ctx context.Context, next candidateReader, public listPosition, sealedID string) (listPosition, error) {
	sealed, _ := base64.RawURLEncoding.DecodeString(sealedID) // Open rejects what does not decode
	if len(sealed) == 0 {
		return public, nil
	}
	seal, first, err := q.cipherAfter(ctx, next, public)
	if seal == nil {
		return public, err
	}
	id, openErr := seal.Open(nil, nil, sealed, nil)
	if openErr == nil {
		return listPosition{first.phase, first.sortTime, string(id)}, nil
	}
	return public, nil
}

// cipherAfter returns the position of the first run after public, and a cipher whose key is derived from that run's ID and generation. So
// each process that can read the runs has the key, and none must be configured or stored. The cipher is nil if there is no such run.
func (q *Queue) cipherAfter(ctx context.Context, next candidateReader, public listPosition) (_ cipher.AEAD, first listPosition, _ error) {
	found, err := next(public, 1)
	if len(found) == 0 {
		return nil, first, err
	}
	first = found[0].position
	docs, err := q.findRuns(ctx, document.Query{Filter: document.AnyID([]string{first.runID}), Fields: rawbson.Op("data", 1)})
	if len(docs) == 0 {
		return nil, first, err
	}
	secret := []byte(rawbson.String(docs[0].Lookup("data"))) // a damaged run has no generation
	var state runformat.GenerationState
	err = json.Unmarshal(secret, &state)
	if err == nil {
		secret = state.Generation[:]
	}
	key := sha256.Sum256(append([]byte(first.runID), secret...))
	block, _ := aes.NewCipher(key[:]) // fails only for another length of key
	seal, err := cipher.NewGCMWithRandomNonce(block)
	return seal, first, err
}
