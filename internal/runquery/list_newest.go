package runquery

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/rawbson"
)

// maxMergedRanges is the number of index ranges that the server merges. With more, it would read all their runs and sort them.
const maxMergedRanges = 200

const startedAtPath = "run.started_at"

// newestFirst reads the index of labels if f has a rare label or no other condition, and otherwise that of workflows and statuses.
// Both have the same order, so the choice may differ between pages.
func (q *Queue) newestFirst(ctx context.Context, f Filter, maxExamined int) (source, error) {
	if len(f.Labels) > 0 {
		label, isRare, err := q.rarestLabel(ctx, f.Labels, maxExamined)
		if err != nil || isRare || f.Workflow == "" && len(f.Statuses) == 0 {
			return q.mergeRanges(ctx, f, indexes.RunsByLabel, []bson.D{rawbson.Op("labels", label)}, nil), err
		}
	}
	workflows, statuses, kinds := []string{f.Workflow}, knownStatuses(f.Statuses), []string{KindTop, KindSchedule}
	if len(statuses) == 0 {
		statuses = Statuses
	}
	if !f.TopLevel {
		kinds = append(kinds, KindChild)
	}
	var err error
	if f.Workflow == "" {
		workflows, err = q.definitions(ctx)
	}
	var ranges []bson.D
	for some := range slices.Chunk(workflows, maxMergedRanges/(len(statuses)*len(kinds))) {
		ranges = append(ranges, bson.D{
			{Key: "definition_id", Value: rawbson.Op("$in", some)}, {Key: "status", Value: rawbson.Op("$in", statuses)},
		})
	}
	return q.mergeRanges(ctx, f, indexes.RunsByStart, ranges, kinds), err
}

// rarestLabel returns the stored form of the label that the fewest runs have, among the first few. isRare means fewer than limit.
func (q *Queue) rarestLabel(ctx context.Context, labels map[string]string, limit int) (label string, isRare bool, _ error) {
	const maxCounted = 3
	all := document.EncodeLabels(labels)
	label = all[0]
	for _, candidate := range all[:min(len(all), maxCounted)] {
		n, err := q.count(ctx, rawbson.Op("labels", candidate), limit)
		if err != nil || n < limit {
			return candidate, true, err
		}
	}
	return label, false, nil
}

func firstLabel(labels map[string]string) map[string]string {
	name := slices.Min(slices.Collect(maps.Keys(labels)))
	return map[string]string{name: labels[name]}
}

// mergeRanges reads ranges of an index that ends with the start time and the ID. kinds is nil if the index lacks the kind.
func (q *Queue) mergeRanges(ctx context.Context, f Filter, index indexes.Spec, ranges []bson.D, kinds []string) source {
	return func(after position, n int) (found []candidate, _ error) {
		for _, part := range partsAfter(after, f, kinds) {
			var rows []Row
			for _, r := range ranges {
				docs, err := q.find(ctx, document.Query{
					Filter: slices.Concat(r, part.filter), Fields: rowFields, Sort: part.sort, Hint: index.Keys, Limit: n - len(found),
				})
				if err != nil {
					return nil, err
				}
				rows = append(rows, q.decodeRows(docs)...)
			}
			slices.SortFunc(rows, func(a, b Row) int { return cmp.Or(cmp.Compare(b.startedAt, a.startedAt), cmp.Compare(b.ID, a.ID)) })
			for _, r := range rows[:min(len(rows), n-len(found))] {
				found = append(found, candidate{r, position{part.phase, r.startedAt, r.ID}})
			}
			if len(found) == n {
				break
			}
		}
		return found, nil
	}
}

// part is a section of a listing that one range per workflow and status holds.
type part struct {
	phase        phase
	filter, sort bson.D
}

// partsAfter returns the rest of a listing: the runs that started at the same time as the last one, the older runs, and those
// whose start is unknown. In one $or, the parts would exceed maxMergedRanges.
func partsAfter(after position, f Filter, kinds []string) (parts []part) {
	sort := bson.D{{Key: startedAtPath, Value: -1}, {Key: "_id", Value: -1}}
	var known, unknown, earlierID bson.D
	unknownSort := sort
	if kinds != nil {
		// A comparison with null would double the ranges to merge.
		known, unknown = rawbson.Op("run.kind", rawbson.Op("$in", kinds)), rawbson.Op("run.kind", rawbson.Op("$not", rawbson.Op("$gte", "")))
		unknownSort = slices.Concat(rawbson.Op("run.kind", -1), sort)
	}
	if after.id != "" {
		earlierID = rawbson.Op("_id", rawbson.Op("$lt", after.id))
	}
	if after.phase == byTime {
		from, before := math.Inf(-1), math.Inf(1)
		if !f.From.IsZero() {
			from = document.Seconds(f.From)
		}
		if !f.Before.IsZero() {
			before = document.Seconds(f.Before)
		}
		if after.id != "" {
			parts = append(parts, part{byTime, slices.Concat(known, rawbson.Op(startedAtPath, after.time), earlierID), sort[1:]})
			before, earlierID = min(before, after.time), nil
		}
		period := bson.D{{Key: "$gte", Value: from}, {Key: "$lt", Value: before}}
		parts = append(parts, part{byTime, slices.Concat(known, rawbson.Op(startedAtPath, period)), sort})
	}
	if !f.hasPeriod() {
		parts = append(parts, part{withoutTime, slices.Concat(unknown, rawbson.Op(startedAtPath, nil), earlierID), unknownSort})
	}
	return parts
}

func childrenQuery(parents []string, limit int) document.Query {
	filter := rawbson.Op("parent_id", rawbson.Op("$in", parents))
	return document.Query{Filter: filter, Fields: rowFields, Sort: indexes.Ascending("parent_id", "_id"), Limit: limit}
}
