package mongostore

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// loadRequest asks for the fields of an execution that Load reads. If eventID is set, the result also shows
// whether the execution has processed that event; see document.HasProcessed.
type loadRequest struct{ id, eventID string }

// maxBatchedLoadIDBytes limits the IDs of a load that is batched, so that a batch fits in one command.
const maxBatchedLoadIDBytes = 4 << 10

// readForLoad reads one execution, usually in a command shared with concurrent calls. The document is nil if
// the execution does not exist.
func (s *Store) readForLoad(ctx context.Context, request loadRequest) (bson.Raw, error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if mongo.SessionFromContext(ctx) != nil || len(request.id)+len(request.eventID) > maxBatchedLoadIDBytes {
		return loadSender{s}.SendOne(ctx, request)
	}
	return s.loadBatcher.Do(ctx, request)
}

// loadSender implements batch.Sender for loads.
type loadSender struct{ store *Store }

func (l loadSender) SendOne(ctx context.Context, request loadRequest) (bson.Raw, error) {
	doc, err := l.store.tryFindOneForCaller(ctx, document.ByID(request.id), document.LoadFields(request.eventID))
	if errors.Is(err, mongo.ErrNoDocuments) {
		return nil, nil
	}
	return doc, err
}

func (l loadSender) Probe(ctx context.Context, request loadRequest) error {
	_, err := l.SendOne(ctx, request)
	return err
}

// SendBatch reads only the server's first reply, which holds up to 16 MiB. A request that this reply does not
// answer is sent alone.
func (l loadSender) SendBatch(ctx context.Context, requests []loadRequest, _ time.Duration) []batch.Result[bson.Raw] {
	docByID, truncated, err := l.findAll(ctx, requests)
	results := slices.Repeat([]batch.Result[bson.Raw]{{SendAlone: true, Err: err}}, len(requests))
	if err != nil {
		return results
	}
	taken := make(map[string]bool, len(requests))
	for i, request := range requests {
		doc := docByID[request.id]
		if doc == nil && truncated {
			continue
		}
		if taken[request.id] {
			doc = slices.Clone(doc) // a Codec may keep or modify the bytes that it decodes
		}
		results[i], taken[request.id] = batch.Result[bson.Raw]{Value: doc}, true
	}
	return results
}

func (l loadSender) findAll(ctx context.Context, requests []loadRequest) (docByID map[string]bson.Raw, truncated bool, err error) {
	eventIDsByExecution := make(map[string][]string, len(requests))
	for _, request := range requests {
		eventIDs := eventIDsByExecution[request.id]
		if request.eventID != "" {
			eventIDs = append(eventIDs, request.eventID)
		}
		eventIDsByExecution[request.id] = eventIDs
	}
	reader, err := l.store.readerByID(ctx)
	if err != nil {
		return nil, false, err
	}
	q := document.LoadQuery(eventIDsByExecution)
	cursor, err := reader.Find(ctx, q.Filter, options.Find().SetProjection(q.Fields).SetHint(q.Hint).SetBatchSize(rawbson.MaxBatchSize))
	if err != nil {
		return nil, false, err
	}
	docs, truncated, err := rawbson.FirstBatch(ctx, cursor)
	docByID = make(map[string]bson.Raw, len(docs))
	for _, doc := range docs {
		docByID[rawbson.String(doc.Lookup("_id"))] = doc
	}
	return docByID, truncated, err
}
