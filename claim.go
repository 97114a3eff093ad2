package mongostore

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/readahead"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/storage/scanbound"
)

// ClaimOptions configures [Store.Claim].
type ClaimOptions struct {
	// Limit is the maximum number of executions to claim. The default is 10. It must not be negative.
	Limit int
	// LeaseFor is how long the leases last unless extended. The default is 30 s. It must not be negative.
	LeaseFor time.Duration
	// DefinitionID, if not empty, limits the claim to the executions of one definition. It requires
	// Config.ClaimByDefinition.
	DefinitionID string
}

const (
	defaultClaimLimit    = 10
	defaultLeaseDuration = runner.DefaultLeaseFor
	maxClaimPageSize     = 1000 // maximum number of executions that a claim reads per query
	maxClaimRereads      = 1000 // how often one claim may read a page again after it has repaired a document
	maxClaimAttempts     = 4    // attempts to get a lease while other claimers compete for the same executions
)

// Claim leases up to opts.Limit due executions, normally those that have been due longest. If nothing is due, it
// returns no leases and no error. Use it for your own delivery loop; most programs use a [Relay] instead.
//
// Deliver each lease's Spawns, Outbox and Timers, in that order, and then call [Store.Complete]. After a failure, call
// [Store.Retry] or [Store.Release] instead. If the work may outlast Lease.Until, call [Store.Extend]. After a lease
// expires, its entries can be claimed again, so deduplicate by EntryID.
//
// Two claimers never hold the same execution at once, provided their clocks differ by at most a quarter of
// opts.LeaseFor. A malformed entry is dead-lettered at once, with the reason, and reported to Config.OnDamaged.
//
// Returns ErrInvalid if opts is invalid or ctx has an open transaction. Returns the driver's timeout error if
// executions are due but none could be claimed in time, as when open transactions have locked them all. While a shard
// is unavailable, Claim leases executions on the other shards, and fails once they have none due.
//
// See docs/store/relay.md#delivering-without-a-relay.
func (s *Store) Claim(ctx context.Context, opts ClaimOptions) ([]*Lease, error) {
	if opts.Limit < 0 {
		return nil, invalidFieldError("ClaimOptions.Limit", "must not be negative")
	}
	params := document.ClaimParams{LeaseFor: cmp.Or(opts.LeaseFor, defaultLeaseDuration)}
	_, err := s.computeLeaseExpiry("ClaimOptions.LeaseFor", params.LeaseFor)
	if err != nil {
		return nil, err
	}
	if err := s.validateDefinitionIDFilter("ClaimOptions.DefinitionID", opts.DefinitionID); err != nil {
		return nil, err
	}
	ctx, err = rejectTransaction(ctx)
	if err != nil {
		return nil, err
	}
	limit := min(cmp.Or(opts.Limit, defaultClaimLimit), maxQueryLimit/maxQueuePagesToSkip)
	c := &claimRequest{params: params, maxLeases: limit, queuePosition: &s.claims.position, isExhaustive: true}
	if opts.DefinitionID != "" {
		c.params.Definitions = []string{opts.DefinitionID}
		c.queuePosition = new(claimQueuePosition) // each definition has its own queue
	}
	leases, err := s.claimWithRetry(ctx, c)
	return leases, wrapDriverError("claim", "", err)
}

type claimRequest struct {
	params         document.ClaimParams
	maxLeases      int
	reserveWorkers func(n int) bool // relays only: reports whether workers can start on n leases immediately
	// Relays only: maxLeases is raised to this value if the claim times out on a locked document. Every claim
	// risks such a delay while documents are locked, so fewer, larger claims are faster.
	raisedMaxLeasesIfDocLocked int
	firstAttemptsOnly          bool
	queuePosition              *claimQueuePosition
	bound                      *scanbound.Bound // relays only: lets a busy relay skip the start of the due_at index
	floor                      float64          // the due_at below which this claim does not read; comes from the field bound
	isExhaustive               bool             // an empty result must prove that nothing is due on any shard

	moreExecutionsDue bool // set by the claim: another claim would probably find due executions too
	skippedShard      bool // set by the claim: a shard did not answer a query in time
}

func (c *claimRequest) mustWaitForAllShards() bool { return c.isExhaustive && c.skippedShard }

// claimWithRetry claims due executions, and retries with a longer timeout if the server may be slow. Executions
// that a transaction had locked recently, or whose shard is slow to answer, are tried only if no others are due.
func (s *Store) claimWithRetry(ctx context.Context, c *claimRequest) (leases []*Lease, err error) {
	for range maxClaimAttempts {
		locked := s.claims.lockedExecutions.recentlyLockedIDs()
		leases, err = s.claimDueExecutions(ctx, c, locked)
		if skippedAny := len(locked) > 0 && !c.firstAttemptsOnly || c.mustWaitForAllShards(); len(leases) == 0 && err == nil && skippedAny {
			leases, err = s.claimDueExecutions(ctx, c, nil)
		}
		if err != nil && !isClaimInterrupted(err) {
			return leases, err
		}
		late, releaseErr := s.releaseStrayLeases(ctx, len(leases) > 0)
		switch {
		case len(leases) > 0:
			return leases, nil
		case releaseErr != nil:
			return nil, releaseErr
		case late:
			err = claimInterruptedError{context.DeadlineExceeded}
		case !mongo.IsTimeout(err) || !s.claims.mayRetryWithLongerTimeout():
			return nil, err
		}
		s.claims.extendTimeoutForClaimRetry(late)
	}
	return nil, err
}

// claimDueExecutions leases due executions, other than those with the given IDs. It reads pages of due executions
// until one yields a lease. The outcome of each page decides which page it reads next.
func (s *Store) claimDueExecutions(ctx context.Context, c *claimRequest, except []string) ([]*Lease, error) {
	var interrupted error // returned only if no later page yields a lease
	var pagesByOutcome [numPageOutcomes]int
	query := c.queuePosition.nextPage(s.now(), c.maxLeases)
	for pagesByOutcome[pageContended] < maxClaimAttempts {
		query.FirstAttempts = c.firstAttemptsOnly
		query.IDs = c.params.IDs
		query.Except = except
		query.Floor = c.floor
		page, err := s.claimPageOfDueExecutions(ctx, c, query)
		if isClaimInterrupted(err) {
			interrupted = err
			err = nil
		}
		s.claims.lockedExecutions.recordClaimResult(page.lockedExecutionIDs, page.leases)
		if len(page.lockedExecutionIDs) > 0 {
			except = mongox.SplitBatches(slices.Concat(page.lockedExecutionIDs, except), estimateIDBytes)[0]
			c.maxLeases = max(c.maxLeases, c.raisedMaxLeasesIfDocLocked)
		}
		next := query
		if !page.didRepairDocument {
			next = c.queuePosition.advancePastPage(s.now(), query, page, c.maxLeases)
		}
		if err != nil || len(page.leases) > 0 {
			c.moreExecutionsDue = page.moreExecutionsDue
			return page.leases, err
		}
		outcome := page.outcome(pagesByOutcome[pageRepaired] < maxClaimRereads)
		pagesByOutcome[outcome]++
		switch outcome {
		case pageExhausted:
			return nil, interrupted
		case pageRepaired:
			query.Limit = c.maxLeases
		case pageContended, pagePastEnd:
			query = next
		case pageStale: // documents with nothing due filled the page; read ever larger pages from both ends of the queue to get past them
			limit := min(4*query.Limit, max(c.maxLeases, maxClaimPageSize))
			query = document.DueRange{Backwards: pagesByOutcome[pageStale]%2 == 0, Limit: limit}
		}
	}
	return nil, interrupted
}

// pageOutcome says why a page of due executions yielded no lease.
type pageOutcome int

const (
	pageRepaired  pageOutcome = iota // the claim fixed a document, so the same page may now have work
	pageExhausted                    // no other page is worth reading
	pageContended                    // other claimers won the executions, or transactions have locked them
	pagePastEnd                      // the query started behind the last due execution
	pageStale                        // the documents had an outdated due_at, and nothing to deliver
	numPageOutcomes
)

// outcome classifies a page that yielded no lease. It returns pageRepaired only if mayReread is true.
func (p claimPageResult) outcome(mayReread bool) pageOutcome {
	switch {
	case p.didRepairDocument && !p.writeTimedOut && mayReread:
		return pageRepaired
	case !p.moreExecutionsDue && (p.attemptedLeaseCount == 0 || p.writeTimedOut):
		return pageExhausted
	case p.attemptedLeaseCount > 0 || p.writeTimedOut:
		return pageContended
	case p.foundCount == 0:
		return pagePastEnd
	}
	return pageStale
}

type claimPageResult struct {
	leases                []*Lease
	foundCount            int     // number of executions that the query returned
	attemptedLeaseCount   int     // number of executions that the write tried to lease
	didRepairDocument     bool    // the claim fixed a malformed entry or a wrong due_at, so rereading the page may find more work
	firstDueAt, lastDueAt float64 // due_at of the first and the last execution found; on an empty page, firstDueAt is now
	moreExecutionsDue     bool    // more executions may be due, before or after this page
	isLastPage            bool    // no execution is due after this page
	writeTimedOut         bool
	lockedExecutionIDs    []string // IDs of the executions that a timed-out write failed to update
}

// claimPageOfDueExecutions reads one page of due executions, and claims those that have pending entries.
func (s *Store) claimPageOfDueExecutions(ctx context.Context, c *claimRequest, query document.DueRange) (p claimPageResult, err error) {
	docs, err := s.findDueExecutions(ctx, c, query)
	if query.Backwards {
		slices.Reverse(docs)
	}
	p.firstDueAt = s.now()
	p.foundCount = len(docs)
	if p.foundCount > 0 {
		p.firstDueAt, _ = document.ReadSeconds(docs[0].Lookup("due_at"))
		p.lastDueAt, _ = document.ReadSeconds(docs[p.foundCount-1].Lookup("due_at"))
	}
	if c.bound != nil && err == nil && query.IsHead() && !query.FirstAttempts && !c.skippedShard {
		c.bound.Advance(document.Time(p.firstDueAt))
	}
	strays, docs := s.splitOffStrayLeases(docs)
	var pending []claimableExecution
	if err == nil {
		pending, p.lockedExecutionIDs, err = s.selectClaimableExecutions(ctx, docs)
	}
	if len(pending) > 0 {
		pending, err = s.parkPausedRuns(ctx, pending, &p)
	}
	p.isLastPage = p.foundCount < query.Limit && len(pending) <= c.maxLeases
	p.moreExecutionsDue = !p.isLastPage || query.From > 0 || query.Skip > 0
	pending = pending[:min(len(pending), c.maxLeases)]
	p.attemptedLeaseCount = len(pending)
	p.didRepairDocument = slices.ContainsFunc(pending, claimableExecution.isDamaged) || p.attemptedLeaseCount == 0 && slices.ContainsFunc(docs, document.IsSplit)
	if err == nil && len(strays) > 0 {
		releaseErr := s.releaseStrayLeasesOfPage(ctx, strays, &p)
		if len(pending) == 0 {
			err = releaseErr
		}
	}

	targets := make([]*Lease, len(pending))
	for i, cand := range pending {
		targets[i] = cand.Lease
	}
	if err == nil {
		params := c.params
		params.Queued = params.Relay &&
			(!c.reserveWorkers(len(pending)) || params.Queued || slices.ContainsFunc(pending, claimableExecution.previousHolderMayHaveCrashed))
		p.leases, err = s.leaseClaimableExecutions(ctx, pending, params)
	}
	p.writeTimedOut = isClaimInterrupted(err) && mongo.IsTimeout(err)
	if p.writeTimedOut {
		p.lockedExecutionIDs = append(p.lockedExecutionIDs, executionIDs(candidatesNotLeased(targets, p.leases))...)
	}
	return p, err
}

// findDueExecutions reads one page of due executions. It must not read commits that a failover can undo, because another entry could
// then get the sequence number of an undone one, and the claim's write could not tell them apart.
func (s *Store) findDueExecutions(ctx context.Context, c *claimRequest, due document.DueRange) ([]bson.Raw, error) {
	routingCtx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	routing, err := s.executions.Routing(routingCtx)
	if err != nil {
		return nil, err
	}
	find := func(ctx context.Context, query document.Query) ([]bson.Raw, error) {
		if c.mustWaitForAllShards() {
			return s.findExecutionDocs(ctx, query)
		}
		docs, partial, err := s.pollExecutionDocs(ctx, query)
		c.skippedShard = c.skippedShard || partial
		return docs, err
	}
	if routing.IsSharded() { // skip the read-ahead of IDs: every shard would have to run that large query within a poll's short timeout
		return find(ctx, document.DueQuery(s.now(), c.params.Definitions, due))
	}
	return c.queuePosition.reader.Read(ctx, find, s.now(), c.params.Definitions, due)
}

// claimableExecution is an execution that a claim has found due but not leased yet, with its due entries.
type claimableExecution struct {
	*Lease
	allEntriesRead    bool // the query returned all pending entries, so the execution can be leased without a second read
	hasMalformedEntry bool
	dueAt             bson.RawValue
}

func (c claimableExecution) isDamaged() bool { return c.hasMalformedEntry }

// previousHolderMayHaveCrashed reports whether the process that last leased the execution may have crashed. The
// execution may have caused the crash, so a relay may delay it until it can run alone.
func (c claimableExecution) previousHolderMayHaveCrashed() bool {
	return c.Token != "" || c.previousLeaseExpired
}

// selectClaimableExecutions returns the executions in docs that have due entries. It also updates the other documents,
// so that later claims do not keep finding them:
//   - A document that has nothing due, or is leased or paused, gets a corrected due_at.
//   - A document with an invalid _id is excluded from all future claims.
//
// The result locked lists the executions whose due_at update timed out.
func (s *Store) selectClaimableExecutions(ctx context.Context, docs []bson.Raw) (claimable []claimableExecution, locked []string, err error) {
	now := s.now()
	var notDue []string
	claimable = make([]claimableExecution, 0, len(docs))
	seen := make(map[string]bool, len(docs))
	for _, doc := range docs {
		id, ok := doc.Lookup("_id").StringValueOK()
		if !ok || id == "" {
			if err := s.deadLetterDocumentWithInvalidID(ctx, doc.Lookup("_id")); err != nil {
				return nil, nil, err
			}
			continue
		}
		if seen[id] { // a scan can return an execution twice if a write moves its due_at meanwhile
			continue
		}
		seen[id] = true
		lease := doc.Lookup("lease")
		l, malformed := s.decodeLease(id, doc, now)
		n := len(l.Outbox) + len(l.Spawns)
		switch {
		case document.IsBlockingLease(lease, now), !pausedAt(doc).IsZero(), n+len(l.Timers)+len(malformed) == 0:
			notDue = append(notDue, id)
		default:
			// A standalone's crash can undo another library's commit, which has no ID. Its next event then gets the same sequence number.
			simple := l.observed.HasCommitID && len(malformed) == 0 && !l.hasMoreDueEntries && n <= document.MaxFastPathEntries &&
				(len(l.Timers) == 0 || l.observed.Timers != nil)
			free := rawbson.IsMissing(lease) && lease.Type != bson.TypeUndefined // BSON undefined counts as a lease, because MongoDB 8 does not match it with {lease: null}
			claimable = append(claimable, claimableExecution{l, simple && free, len(malformed) > 0, doc.Lookup("due_at")})
		}
	}
	if len(notDue) == 0 {
		return claimable, nil, nil
	}
	if err = s.recomputeDueAt(ctx, notDue, now); len(claimable) == 0 && writeMayHaveApplied(err) {
		// The update of due_at may have timed out because the server is slow. Measure the server's latency
		// with a no-op write, so that the retry below gets a long enough timeout.
		if err := s.awaitWritesDurable(ctx, notDue...); err != nil {
			return nil, nil, err
		}
		err = s.recomputeDueAt(ctx, notDue, now)
	}
	if mongo.IsTimeout(err) {
		locked = notDue
		err = claimInterruptedError{err}
	}
	if len(claimable) > 0 {
		err = nil // failing to correct due_at is harmless: the next claim tries again
	}
	return claimable, locked, err
}

func (s *Store) recomputeDueAt(ctx context.Context, ids []string, now float64) error {
	for _, batch := range mongox.SplitBatches(ids, estimateIDBytes) {
		send := func(update bson.A) error {
			_, err := s.updateUnlessLocked(ctx, math.Inf(1), len(batch), func(from, to int) (bson.D, any) { return document.AnyID(batch[from:to]), update })
			return err
		}
		err := send(s.documentRules.RecomputeDueAt(now))
		if isDocumentFull(err) { // the document would otherwise stay at the head of the queue, and fail every claim
			err = send(s.documentRules.RecomputeOnlyDueAt(now))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// deadLetterDocumentWithInvalidID reports a document whose _id is not a non-empty string, and hides it from claims.
func (s *Store) deadLetterDocumentWithInvalidID(ctx context.Context, id bson.RawValue) error {
	damage := &DamagedError{ExecutionID: id.String(), Field: "_id", Reason: "is " + rawbson.TypeName(id) + ", not a string"}
	s.reportDamage(damage)
	filter, update := document.BuryInvalidID(id, texts.ErrorText(damage), s.now())
	_, err := s.updateWithRetry(ctx, filter, update)
	return err
}

const (
	maxQueuePagesToSkip             = 64  // how far a claimer may jump ahead in the queue of due executions to avoid other claimers
	maxSecondsBetweenQueueHeadReads = 5.0 // how long a claimer may skip the longest-due executions, which must not starve
)

// claimQueuePosition is where a claimer reads next in the queue of due executions. The claimer stays at the
// head until another claimer takes part of its page. It then skips a random number of pages and continues
// from there, so competing claimers rarely want the same executions. The zero value is the head.
type claimQueuePosition struct {
	mu                         sync.Mutex
	nextRange                  document.DueRange
	lastReadOfQueueStartAt     float64 // when the claimer last read the head of the queue, in Unix seconds by Config.Clock
	estimatedTotalPagesInQueue int     // estimated length of the queue, up to maxQueuePagesToSkip; 0 if unknown
	reader                     readahead.Reader
}

// nextPage returns the range of due executions to read next. It restarts at the longest-due executions if
// they have not been read for maxSecondsBetweenQueueHeadReads, so that they do not starve.
func (q *claimQueuePosition) nextPage(now float64, limit int) document.DueRange {
	q.mu.Lock()
	defer q.mu.Unlock()
	if now-q.lastReadOfQueueStartAt > maxSecondsBetweenQueueHeadReads {
		q.nextRange = document.DueRange{}
	}
	q.nextRange.Limit = limit
	return q.nextRange
}

// advancePastPage chooses which due executions to query next, given the result of claiming the last page.
func (q *claimQueuePosition) advancePastPage(now float64, read document.DueRange, page claimPageResult, limit int) document.DueRange {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.nextRange = q.chooseNextRangeToRead(read, page, limit)
	if read.From == 0 && read.Skip == 0 && read.Floor <= 0 {
		q.lastReadOfQueueStartAt = now
	}
	q.nextRange.Limit = limit
	return q.nextRange
}

func (q *claimQueuePosition) chooseNextRangeToRead(read document.DueRange, page claimPageResult, limit int) document.DueRange {
	switch {
	case page.foundCount == 0 && read.From == 0: // the query skipped past the end of the queue
		pages := read.Skip / limit / 2
		if read.Skip > 0 {
			q.estimatedTotalPagesInQueue = max(pages, 1)
		}
		return document.DueRange{Skip: pages * limit}
	case page.isLastPage || read.Backwards || len(page.lockedExecutionIDs) > 0: // restart at the head; the next query skips locked executions
		return document.DueRange{}
	case len(page.leases) < page.attemptedLeaseCount:
		pages := cmp.Or(q.estimatedTotalPagesInQueue, maxQueuePagesToSkip)
		q.estimatedTotalPagesInQueue = min(pages+1+pages/4, maxQueuePagesToSkip)
		return document.DueRange{Skip: limit * (1 + rand.IntN(pages))}
	// The next page normally starts at this page's last due_at. In these two cases, repeat the same query
	// instead. It returns new executions, because those just claimed are no longer due.
	case read.From == 0 && read.Skip == 0, page.firstDueAt == page.lastDueAt:
		return document.DueRange{From: read.From, Skip: read.Skip}
	}
	return document.DueRange{From: page.lastDueAt}
}

// maxDefinitionsPerRelay limits the length of RelayConfig.Definitions. A claim scans one index range per
// definition, and with too many ranges MongoDB stops using the index order and sorts in memory.
const maxDefinitionsPerRelay = 100

const reasonNeedsDefinitionIndex = "requires Config.ClaimByDefinition, which makes Setup create the necessary index"

// validateDefinitionIDFilter validates a filter on one definition ID. An empty id means no filter.
func (s *Store) validateDefinitionIDFilter(field, id string) error {
	if id != "" && !s.cfg.ClaimByDefinition {
		return invalidFieldError(field, reasonNeedsDefinitionIndex)
	}
	return validateOptionalText(field, id)
}

// validateDefinitionIDListFilter validates a filter on several definition IDs, and returns a copy of the list.
func (s *Store) validateDefinitionIDListFilter(field string, definitions []string) ([]string, error) {
	switch {
	case len(definitions) == 0:
		return nil, nil
	case !s.cfg.ClaimByDefinition:
		return nil, invalidFieldError(field, reasonNeedsDefinitionIndex)
	case len(definitions) > maxDefinitionsPerRelay:
		return nil, invalidFieldError(field, fmt.Sprintf("must have at most %d definitions", maxDefinitionsPerRelay))
	}
	for i, id := range definitions {
		if err := validateOptionalText("", id); err != nil {
			return nil, prefixErrorFieldWithIndex(field, i, err)
		}
	}
	return slices.Clone(definitions), nil
}
