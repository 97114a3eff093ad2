package runlog

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Streams holds what the stream writers and readers of one engine share. It is safe for concurrent use.
type Streams struct {
	Store         *Store
	Logger        *slog.Logger
	Now           func() time.Time
	Retention     time.Duration // how long items are kept; negative means forever
	WriteDelay    time.Duration // how long items are buffered; zero means until the next multiple of streamInterval
	MaxWritePause time.Duration // a writer that was idle for longer checks its lease; zero means defaultMaxWritePause
	IdleAfter     time.Duration // replaces streamIdleAfter in tests

	mu          sync.Mutex
	subscribers map[string]map[subscriber]bool // by run ID
	polls       map[int64]*sharedPoll          // the polls that have not begun, by their time in Unix nanoseconds
	backoff     mongox.Backoff
	pausedUntil int64 // when the backoff after an overloaded server's error ends, in Unix nanoseconds
}

const (
	maxStreamPoll   = time.Second
	streamIdleAfter = 5 * time.Second // a reader that has had no item for this long polls only every maxStreamPoll
)

// sharedPoll combines the requests of all readers whose next poll is at the same instant, so that they can share a command.
type sharedPoll struct {
	requests map[*pollRequest]bool
	done     chan struct{}
}

// pollRequest asks for the chunks of a log after a position, and with wantsRun also for the state of the run. The poll sets the second
// group of fields, so read those only once the poll is done.
type pollRequest struct {
	log      logID // its generation is zero if the run has no log yet
	after    int64
	wantsRun bool

	chunks       []*chunk
	run          runSummary
	isIncomplete bool
	err          error
}

// subscriber notifies a reader when this engine writes a chunk of the reader's run or finishes that run, so that the reader need not wait
// for a poll. Chunks are sent on the channel in the field named written. If that channel is full, the chunk is not sent, and the reader
// gets it from the database.
type subscriber struct {
	written  chan *chunk
	finished chan struct{}
}

func (s *Streams) subscribe(id string) (sub subscriber, unsubscribe func()) {
	sub = subscriber{make(chan *chunk, 4), make(chan struct{}, 1)}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.subscribers = withKey(s.subscribers, id, withKey(s.subscribers[id], sub, true))
	return sub, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.subscribers[id], sub)
		if len(s.subscribers[id]) == 0 {
			delete(s.subscribers, id)
		}
	}
}

// NotifyFinished notifies this engine's readers of a run that the run has finished, so that they can end without waiting for a poll.
func (s *Streams) NotifyFinished(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for sub := range s.subscribers[id] {
		wait.TrySend(sub.finished, struct{}{})
	}
}

// WaitingReaders returns the number of readers that wait for a poll.
func (s *Streams) WaitingReaders() (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.polls {
		n += len(p.requests)
	}
	return n
}

func (s *Streams) publish(c *chunk) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for sub := range s.subscribers[c.log.Run] {
		wait.TrySend(sub.written, c)
	}
}

// nextPollAt returns the time of a reader's next poll, in Unix nanoseconds. The longer a reader has been idle, the longer its interval.
// Each interval is a multiple of the shorter ones, so an idle reader's polls coincide with those of busy readers and share their commands.
// Writers write at multiples of streamInterval, and the offset puts each poll halfway between two such writes.
func (s *Streams) nextPollAt(now int64, idleFor time.Duration) int64 {
	const offset = int64(streamInterval / 2)
	interval := int64(streamInterval)
	if idleFor >= cmp.Or(s.IdleAfter, streamIdleAfter) {
		interval = int64(maxStreamPoll)
	} else if idleFor >= maxStreamPoll {
		interval = int64(maxStreamPoll / 4)
	}
	return now - (now-offset)%interval + interval
}

// enqueue adds a request to the next poll for a reader that has had no item for idleFor.
func (s *Streams) enqueue(request *pollRequest, idleFor time.Duration) (done <-chan struct{}, withdraw func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now().UnixNano()
	at := s.nextPollAt(max(now, s.pausedUntil), idleFor)
	p := s.polls[at]
	if p == nil {
		p = &sharedPoll{requests: map[*pollRequest]bool{}, done: make(chan struct{})}
		s.polls = withKey(s.polls, at, p)
		time.AfterFunc(time.Duration(at-now), func() {
			defer close(p.done)
			s.answerPoll(s.take(at))
		})
	}
	p.requests[request] = true
	return p.done, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(p.requests, request)
	}
}

func (s *Streams) take(at int64) []*pollRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	defer delete(s.polls, at)
	return slices.Collect(maps.Keys(s.polls[at].requests))
}

func (s *Streams) pauseIfOverloaded(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pausedUntil = time.Now().Add(s.backoff.Delay(err, 0)).UnixNano()
}

// maxPollBytes keeps the command of a poll below the server's size limit. One command has space for about 30,000 runs with short IDs.
const maxPollBytes = 8 << 20

func (s *Streams) answerPoll(requests []*pollRequest) {
	for len(requests) > 0 {
		n := 0
		ids := map[string]bool{}
		for size := 0; n < len(requests) && size < maxPollBytes; n++ {
			if id := requests[n].log.Run; !ids[id] {
				ids[id] = true
				size += 200 + 4*len(id)
			}
		}
		err := s.answerInOneCommand(requests[:n])
		s.pauseIfOverloaded(err)
		for _, request := range requests[:n] {
			request.err = err
		}
		requests = requests[n:]
	}
}

func (s *Streams) answerInOneCommand(requests []*pollRequest) error {
	ctx, cancel := s.Store.support.WithOpTimeout(context.Background())
	defer cancel()
	opts := options.Aggregate().SetHint(document.OnlyID).SetBatchSize(rawbson.MaxBatchSize)
	cursor, err := s.Store.Coll.Aggregate(ctx, s.pollPipeline(requests), opts)
	if err != nil {
		return err
	}
	docs, isIncomplete, err := rawbson.FirstBatch(ctx, cursor)
	if err != nil {
		return err
	}
	chunks, runs, err := parsePoll(docs)
	if err != nil {
		return err
	}
	var lastChunks []*chunk
	for _, ofLog := range chunks {
		slices.SortFunc(ofLog, func(a, b *chunk) int { return cmp.Compare(a.first, b.first) })
		lastChunks = append(lastChunks, ofLog[len(ofLog)-1])
	}
	for _, request := range requests {
		request.chunks = chunks[request.log]
		request.run = runs[request.log.Run]
		request.isIncomplete = isIncomplete
	}
	return s.Store.awaitDurable(ctx, lastChunks...)
}

// pollPipeline reads new chunks and the state of their runs. It joins the two collections so that a poll is one command.
func (s *Streams) pollPipeline(requests []*pollRequest) bson.A {
	op := rawbson.Op
	ends := map[logID]int64{}
	runs := map[string]bool{}
	for _, request := range requests {
		if end, ok := ends[request.log]; !request.log.Generation.IsZero() && (!ok || request.after < end) {
			ends[request.log] = request.after
		}
		if request.wantsRun {
			runs[request.log.Run] = true
		}
	}
	ranges := bson.A{}
	ids := bson.A{}
	for log, end := range ends {
		ranges = append(ranges, op("_id", log.between(end+1, math.MaxInt64)))
		ids = append(ids, log.Run)
	}
	filter := op("_id", op("$in", ids))
	if len(ranges) > 0 {
		filter = bson.D{{Key: "$or", Value: ranges}, {Key: "_id.run", Value: op("$in", ids)}}
	}
	pipeline := bson.A{op("$match", filter)}
	if len(runs) > 0 {
		fields := bson.D{{Key: "status", Value: 1}, originField}
		stages := bson.A{op("$match", document.AnyID(slices.Collect(maps.Keys(runs)))), op("$project", fields)}
		union := bson.D{{Key: "coll", Value: s.Store.support.Executions().Name()}, {Key: "pipeline", Value: stages}}
		pipeline = append(pipeline, op("$unionWith", union))
	}
	return pipeline
}

func parsePoll(docs []bson.Raw) (chunks map[logID][]*chunk, runs map[string]runSummary, _ error) {
	chunks = map[logID][]*chunk{}
	runs = map[string]runSummary{}
	for _, doc := range docs {
		g, isChunk := generationOf(doc)
		if !isChunk {
			runs[rawbson.String(doc.Lookup("_id"))] = runSummary{true, runformat.IsFinished(rawbson.String(doc.Lookup("status"))), originOf(doc)}
			continue
		}
		c, err := parseChunk(logID(g), doc)
		if err != nil {
			return nil, nil, err
		}
		chunks[c.log] = append(chunks[c.log], c)
	}
	return chunks, runs, nil
}
