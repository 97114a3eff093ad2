package shardkey

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
)

const codeExceededTimeLimit = 262

// split makes a chunk start at each of the boundaries.
func (l Layout) split(ctx context.Context, boundaries []string) error {
	chunks, err := l.chunks(ctx, bson.M{}, 0)
	if err != nil {
		return err
	}
	starts := map[string]bool{}
	for _, c := range chunks {
		starts[c.start()] = true
	}
	for _, boundary := range boundaries {
		if starts[boundary] {
			continue
		}
		if err := l.splitAt(ctx, bson.D{{Key: l.Key.Field(), Value: boundary}}); err != nil {
			return err
		}
	}
	return nil
}

// start returns the lowest value of a chunk of a ranged key, or "" for the first chunk.
func (c chunk) start() string {
	return rawbson.String(c.Min.Index(0).Value())
}

func (l Layout) splitAt(ctx context.Context, point bson.D) error {
	isSplit := func(ctx context.Context) (bool, error) {
		found, err := l.chunks(ctx, bson.M{"min": point}, 1)
		return len(found) > 0, err
	}
	return ensure(ctx, isSplit, func(ctx context.Context) error {
		return runAdmin(ctx, l.coll, "split", bson.D{{Key: "middle", Value: point}})
	})
}

// distribute moves the ranges between the boundaries to the shards in turn.
func (l Layout) distribute(ctx context.Context, boundaries []string) error {
	shards, err := Shards(ctx, l.coll.Database())
	if err != nil {
		return err
	}
	if len(shards) == 0 {
		return errors.New("the cluster has no shard that accepts data")
	}
	chunks, err := l.chunks(ctx, bson.M{}, 0)
	if err != nil {
		return err
	}
	for _, c := range chunks {
		rangeIndex, atBoundary := slices.BinarySearch(boundaries, c.start())
		if atBoundary {
			rangeIndex++
		}
		if to := shards[rangeIndex%len(shards)]; c.Shard != to {
			if err := l.move(ctx, c, to); err != nil {
				return err
			}
		}
	}
	return nil
}

// move moves c to a shard. A large chunk cannot move at once, so each moveRange omits the upper bound, and the
// server splits off as much as it can move.
func (l Layout) move(ctx context.Context, c chunk, to string) error {
	for remaining := (bson.M{"$gte": c.Min, "$lt": c.Max}); ; {
		next, err := l.chunks(ctx, bson.M{"min": remaining, "shard": bson.M{"$ne": to}}, 1)
		if err != nil || len(next) == 0 {
			return err
		}
		if err := l.moveFrom(ctx, next[0].Min, to); err != nil {
			return err
		}
		// Never return to an earlier part of the chunk. If the balancer moves that part away again, this loop would otherwise never end.
		remaining = bson.M{"$gt": next[0].Min, "$lt": c.Max}
	}
}

func (l Layout) moveFrom(ctx context.Context, start bson.Raw, to string) error {
	isMoved := func(ctx context.Context) (bool, error) {
		found, err := l.chunks(ctx, bson.M{"min": start, "shard": bson.M{"$ne": to}}, 1)
		return err == nil && len(found) == 0, err
	}
	err := ensure(ctx, isMoved, func(ctx context.Context) error {
		return runAdmin(ctx, l.coll, "moveRange", bson.D{{Key: "min", Value: start}, {Key: "toShard", Value: to}})
	})
	if mongox.HasCode(err, codeExceededTimeLimit) {
		return fmt.Errorf("%w (a shard cannot take a range back until it has deleted its old copy, by default 15 minutes after the range left; call Shard again then)", err)
	}
	return err
}
