/*
 * A model of one key queue of package outbox, for the model checker Spin. doc.go says what it leaves out.
 *
 * A claim may admit a delivery only if each earlier one was durably finished at some time since the claim took its lease, and
 * if no other handler has an unexpired lease. admit asserts both. These macros configure the model:
 *
 *   ROUTER      if defined, the reads are those for a sharded cluster, and a publisher's commit can be late
 *   CLAIMERS    2 or 3
 *   MAX_FLAGS   how many of the flags REQUEUED and OUT_OF_TURN the deliveries may have together
 *   MAX_LAG     how many deliveries may have writes that a majority lacks; 0 rules out failovers
 *   WITHOUT_... switches one rule off
 */

#define EVENTS 4
#define EACH_EVENT for (i : 0 .. EVENTS - 1)
#define SUM(f) (f(0) + f(1) + f(2) + f(3))

/* A delivery is one byte: its status, the holder of its lease, and two flags. */
#define STATUS(d) ((d) & 7)
#define HOLDER(d) ((d) >> 3 & 3) /* a claimer's number, from 1, or NOBODY if the lease has expired */
#define NOBODY      0
#define REQUEUED    32
#define OUT_OF_TURN 64

#define ABSENT   0
#define PREPARED 1 /* a late commit: only the other shards have committed the publisher's transaction */
#define WAITING  2
#define PENDING  3
#define LEASED   4
#define FINISHED 5 /* completed or dead */

#define IS_STORED(d)   (STATUS(d) >= WAITING)
#define IS_ACTIVE(d)   (STATUS(d) == PENDING || STATUS(d) == LEASED)
#define IS_HELD(d, by) (STATUS(d) == LEASED && HOLDER(d) == (by))
#define IS_LEASABLE(d) (STATUS(d) == PENDING || IS_HELD(d, NOBODY))

/* STEP is one atomic step. It clears the temporary variables, so that they add no states. */
byte i, c
bit isStale
bit isBlocked  /* by an earlier delivery */
bit isExcluded /* by the lease of a later delivery, or for lack of its own */
#define STEP(body) d_step { body; i = 0; c = 0; isStale = false; isBlocked = false; isExcluded = false }

/* The state of each claimer. Between IDLE and HANDLING, step is the number of the next read of the order check. */
byte step[CLAIMERS + 1]
byte leased[CLAIMERS + 1]      /* the event whose delivery the claimer has leased */
byte outstanding[CLAIMERS + 1] /* a bit for each earlier event that has not been durably finished since that lease */
#define IDLE       0
#define HANDLING   5
#define GIVEN_BACK 6

/*
 * The replica set or shard.
 *
 * HEALTHY: each write reaches a majority at once.
 * LAGGING: writes are applied on the primary alone, and a failover can undo them.
 * ELECTED: those writes have become durable, but a new primary may still have the earlier commit point.
 */

mtype = { HEALTHY, LAGGING, ELECTED }
mtype phase = HEALTHY

byte primary[EVENTS]     /* what writes and local reads see */
byte commitPoint[EVENTS] /* what majority reads see */

#define DURABLE(event)   (phase == LAGGING -> commitPoint[event] : primary[event])
#define LAGS(event)      (primary[event] != commitPoint[event])
#define MAY_WRITE(event) (phase != LAGGING || LAGS(event) || SUM(LAGS) < MAX_LAG)

inline noteFinished() {
	EACH_EVENT {
		for (c : 1 .. CLAIMERS) { outstanding[c] = outstanding[c] & ~((STATUS(DURABLE(i)) == FINISHED) << i) }
	}
}

inline replicate() {
	phase = HEALTHY
	EACH_EVENT { commitPoint[i] = primary[i] }
}

inline rollBack() {
	phase = HEALTHY
	EACH_EVENT { primary[i] = commitPoint[i] }
}

inline write(event, value) {
	primary[event] = primary[event] & (REQUEUED | OUT_OF_TURN) | value
	if
	:: phase != LAGGING -> replicate()
	:: else
	fi
	noteFinished()
}

/* Publishers, operators and repairs. Each process changes one delivery. */

#define e _pid
#define COUNT_FLAGS(event) ((primary[event] >> 5 & 1) + (primary[event] >> 6 & 1))
#define MAY_SET(flag)      (primary[e] & flag || SUM(COUNT_FLAGS) < MAX_FLAGS)
#define IS_NEXT            (primary[e] == ABSENT && (e == 0 || primary[e - 1] != ABSENT))
#define CHANGE(guard, value, text) STEP((guard) && MAY_WRITE(e) -> write(e, value); printf(text, e + 1))

active [EVENTS] proctype Others() {
end:
	do
	:: CHANGE(IS_NEXT || primary[e] == PREPARED, WAITING, "event %d is committed\n")
#ifdef ROUTER
	:: CHANGE(IS_NEXT && phase == HEALTHY, PREPARED, "event %d is committed on other shards only\n")
#endif
	/* Append, Complete, Requeue and the repair can make a delivery pending too early. Here that can happen at any time. */
	:: CHANGE(STATUS(primary[e]) == WAITING, PENDING, "event %d becomes pending, perhaps too early\n")
	/* Bury without a token takes a lease, and then finishes the delivery. A malformed delivery gets both writes at once. */
	:: CHANGE(IS_LEASABLE(primary[e]) && MAY_SET(OUT_OF_TURN), LEASED | OUT_OF_TURN, "Bury leases event %d\n")
	:: CHANGE(IS_HELD(primary[e], NOBODY) && primary[e] & OUT_OF_TURN, FINISHED, "Bury finishes event %d\n")
	:: CHANGE(STATUS(primary[e]) == FINISHED && STATUS(DURABLE(e)) == FINISHED && MAY_SET(REQUEUED),
		WAITING | REQUEUED, "event %d is requeued\n")
	od
}

active proctype Members() {
end:
	do
	:: STEP(phase == HEALTHY && MAX_LAG > 0 -> phase = LAGGING; printf("the secondaries stop replicating\n"))
	:: STEP(phase != HEALTHY -> replicate(); noteFinished(); printf("the commit point catches up\n"))
	:: STEP(phase == LAGGING -> phase = ELECTED; noteFinished(); printf("the writes become durable, and the primary changes\n"))
	:: STEP(phase == LAGGING -> rollBack(); printf("a failover undoes the writes\n"))
	od
}

/* The order check. Reads with the same number share one snapshot. */

#if defined(ROUTER) && defined(WITHOUT_LOCAL_READ)
#define READS(previous, waiting, local, active) previous(1); waiting(2); active(3)
#define LAST_READ 3
#elif defined(ROUTER) && defined(WITHOUT_WAITING_FIRST)
#define READS(previous, waiting, local, active) previous(1); local(2); active(3); waiting(4)
#define LAST_READ 4
#elif defined(ROUTER)
#define READS(previous, waiting, local, active) previous(1); waiting(2); local(3); active(4)
#define LAST_READ 4
#elif defined(WITHOUT_SNAPSHOT)
#define READS(previous, waiting, local, active) waiting(1); active(2)
#define LAST_READ 2
#else
#define READS(previous, waiting, local, active) waiting(1); active(1)
#define LAST_READ 1
#endif

#define me  (_pid - EVENTS)
#define own leased[me]

#ifdef WITHOUT_MAJORITY_READS
#define SEEN(event) primary[event]
#else
#define SEEN(event) (isStale -> commitPoint[event] : DURABLE(event))
#endif

/* findPrevious. A read that waits equals a claim that is blocked now, and tries again later. */
inline checkPrevious() {
	printf("claimer %d reads the predecessor\n", me)
#ifndef WITHOUT_CLUSTER_TIME
	isBlocked = !IS_STORED(SEEN(own))
#endif
	c = FINISHED /* becomes the status of the nearest earlier delivery that the read does not skip */
	for (i : 0 .. own - 1) {
		if
#ifndef WITHOUT_AWAITING_LATE_COMMITS
		:: STATUS(SEEN(i)) == PREPARED -> c = PREPARED
#endif
#ifdef WITHOUT_OUT_OF_TURN
		:: IS_STORED(SEEN(i)) -> c = STATUS(SEEN(i))
#else
		:: IS_STORED(SEEN(i)) && !(STATUS(SEEN(i)) == FINISHED && SEEN(i) & OUT_OF_TURN) -> c = STATUS(SEEN(i))
#endif
		:: else
		fi
	}
	isBlocked = isBlocked || c != FINISHED
}

inline checkWaiting() {
	printf("claimer %d reads the waiting deliveries\n", me)
	EACH_EVENT { isBlocked = isBlocked || i < own && STATUS(SEEN(i)) == WAITING }
}

inline checkActiveLocally() {
	printf("claimer %d reads the pending and processing deliveries locally\n", me)
	EACH_EVENT { isBlocked = isBlocked || i < own && IS_ACTIVE(primary[i]) }
}

inline checkActive() {
	printf("claimer %d reads the pending and processing deliveries\n", me)
	isExcluded = !IS_HELD(SEEN(own), me)
	EACH_EVENT {
		isBlocked = isBlocked || i < own && IS_ACTIVE(SEEN(i))
#ifndef WITHOUT_LATER_LEASES
		isExcluded = isExcluded || i > own && HOLDER(SEEN(i)) != NOBODY
#endif
	}
}

#define AT(number, check) if :: step[me] == number -> check :: else fi
#define PREVIOUS_AT(number) AT(number, checkPrevious())
#define WAITING_AT(number)  AT(number, checkWaiting())
#define LOCAL_AT(number)    AT(number, checkActiveLocally())
#define ACTIVE_AT(number)   AT(number, checkActive())

/* Claimers. */

/* Time passes on all members alike, so an expiry is not a write. */
inline expireLease() {
	EACH_EVENT {
		primary[i] = primary[i] - (HOLDER(primary[i]) == me -> me << 3 : 0)
		commitPoint[i] = commitPoint[i] - (HOLDER(commitPoint[i]) == me -> me << 3 : 0)
	}
}

inline lease(event) {
	printf("claimer %d leases event %d\n", me, event + 1)
	own = event
	outstanding[me] = (1 << event) - 1
	write(event, LEASED | me << 3)
	step[me] = 1 /* even before the lease is durable, because a claim also reads the queue after a timeout of its write */
}

inline endClaim() {
	expireLease()
	own = 0
	outstanding[me] = 0
	step[me] = IDLE
	wasRequeued = false
}

inline admit() {
	printf("claimer %d passes the order check for event %d\n", me, own + 1)
	EACH_EVENT { if :: outstanding[me] >> i & 1 -> printf("VIOLATION: event %d is unfinished\n", i + 1) :: else fi }
	assert(outstanding[me] == 0)
	for (c : 1 .. CLAIMERS) {
		if
		:: step[c] == HANDLING && IS_HELD(primary[leased[c]], c) && IS_HELD(primary[own], me) ->
			printf("VIOLATION: claimer %d is handling event %d\n", c, leased[c] + 1)
			assert(false)
		:: else
		fi
	}
	step[me] = HANDLING
}

inline giveBack() {
	printf("claimer %d puts event %d back\n", me, own + 1)
	outstanding[me] = 0
	write(own, PENDING)
	expireLease()
	step[me] = GIVEN_BACK
#ifdef WITHOUT_REQUEUED_FILTER
	wasRequeued = (primary[own] & REQUEUED) != 0
#endif
}

#define MAY_GIVE_BACK (IS_HELD(primary[own], me) && MAY_WRITE(own))

inline read() {
	READS(PREVIOUS_AT, WAITING_AT, LOCAL_AT, ACTIVE_AT)
	if
	:: !isBlocked && !isExcluded && step[me] < LAST_READ -> step[me]++
	:: !isBlocked && !isExcluded && step[me] == LAST_READ -> admit()
	:: isBlocked && MAY_GIVE_BACK -> giveBack()
	:: !isBlocked && isExcluded && MAY_GIVE_BACK -> giveBack(); endClaim()
	:: else -> endClaim()
	fi
}

#ifdef WITHOUT_REQUEUED_FILTER
#define MAY_WAIT (STATUS(primary[own]) == PENDING && !wasRequeued)
#else
#define MAY_WAIT (STATUS(primary[own]) == PENDING && !(primary[own] & REQUEUED))
#endif

/* A worker can still end its lease after the expiry, and after a blocked takeover has restored its token. */
#define HAS_TOKEN    (IS_HELD(primary[own], me) || IS_HELD(primary[own], NOBODY))
#define IS_READING   (step[me] != IDLE && step[me] <= LAST_READ)
#define LEASE(event) STEP(step[me] == IDLE && IS_LEASABLE(primary[event]) && MAY_WRITE(event) -> lease(event))
#define END(guard, value, text) STEP((guard) && MAY_WRITE(own) -> printf(text, me, own + 1); write(own, value); endClaim())

active [CLAIMERS] proctype Claimer() {
	bit wasRequeued
end:
	do
	:: LEASE(0)
	:: LEASE(1)
	:: LEASE(2)
	:: LEASE(3)
	:: STEP(IS_READING -> read())
	/* Around an election, each read gets either the former primary's commit point or the new one's. */
	:: STEP(IS_READING && phase == ELECTED -> isStale = true; printf("from a stale commit point, "); read())
	:: END(step[me] == GIVEN_BACK && MAY_WAIT, WAITING, "claimer %d makes event %d wait\n")
	:: END(step[me] == HANDLING && HAS_TOKEN, FINISHED, "claimer %d finishes event %d\n")
	:: END(step[me] == HANDLING && HAS_TOKEN, PENDING, "claimer %d schedules a retry of event %d\n")
	:: STEP(step[me] == HANDLING && IS_HELD(primary[own], me) -> printf("the lease of claimer %d expires\n", me); expireLease())
	:: STEP(step[me] != IDLE -> printf("claimer %d crashes, and its lease expires\n", me); endClaim())
	od
}
