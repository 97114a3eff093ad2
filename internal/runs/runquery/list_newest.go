package runquery

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// maxMergedIndexRanges is the maximum number of index ranges that MongoDB merges in sorted order for one query. Each combination of $in
// values is one range. With more ranges, the server would read every matching run and sort in memory.
const maxMergedIndexRanges = 200

const startedAtPath = "run.started_at"

// newestFirstReader returns a reader of runs in descending order of start time. It uses the index of labels if few runs have one of f's
// labels, if f.StartsFromLabels is set, or if f has labels but no workflow or status. Otherwise it uses the index of workflows and
// statuses. Both indexes sort runs alike, so a cursor stays valid if the next page uses the other one.
//
// If f has neither a workflow nor labels, the cost of a page grows with the number of workflows and fixed schedules.
func (q *Queue) newestFirstReader(ctx context.Context, f Filter, maxExamined int) (candidateReader, error) {
	if len(f.Labels) == 1 && f.StartsFromLabels { // skip findRareLabel, because this is the only label that it could return
		onlyLabel := rawbson.Op("labels", document.EncodeLabels(f.Labels)[0])
		return q.mergedRangesReader(ctx, f, indexes.RunsByLabel, []bson.D{onlyLabel}, nil), nil
	}
	if len(f.Labels) > 0 {
		label, isRare, err := q.findRareLabel(ctx, f.Labels, maxExamined)
		if err != nil || isRare || f.StartsFromLabels || f.Workflow == "" && len(f.Statuses) == 0 {
			return q.mergedRangesReader(ctx, f, indexes.RunsByLabel, []bson.D{rawbson.Op("labels", label)}, nil), err
		}
	}
	workflows := []string{f.Workflow}
	statuses := keepValidStatuses(f.Statuses)
	if len(statuses) == 0 {
		statuses = Statuses
	}
	kinds := []string{KindTop}
	if !f.WithoutSchedules {
		kinds = append(kinds, KindSchedule)
	}
	if !f.TopLevel {
		kinds = append(kinds, KindChild)
	}
	var err error
	if f.Workflow == "" {
		workflows, err = q.distinctDefinitionIDs(ctx)
	}
	var ranges []bson.D
	for some := range slices.Chunk(workflows, maxMergedIndexRanges/(len(statuses)*len(kinds))) {
		ranges = append(ranges, bson.D{
			{Key: "definition_id", Value: rawbson.Op("$in", some)}, {Key: "status", Value: rawbson.Op("$in", statuses)},
		})
	}
	return q.mergedRangesReader(ctx, f, indexes.RunsByStart, ranges, kinds), err
}

// findRareLabel returns the stored form of a label that fewer than limit runs have. It checks only the first three labels. If none of those
// is rare, it returns the first one and false.
func (q *Queue) findRareLabel(ctx context.Context, labels map[string]string, limit int) (label string, isRare bool, _ error) {
	const maxLabelsToCount = 3
	all := document.EncodeLabels(labels)
	label = all[0]
	for _, counted := range all[:min(len(all), maxLabelsToCount)] {
		n, err := q.countRuns(ctx, rawbson.Op("labels", counted), limit)
		if err != nil || n < limit {
			return counted, true, err
		}
	}
	return label, false, nil
}

func firstLabel(labels map[string]string) map[string]string {
	name := slices.Min(slices.Collect(maps.Keys(labels)))
	return map[string]string{name: labels[name]}
}

// mergedRangesReader returns a reader that queries index once for each filter in ranges, and merges the results newest first. The index
// must end with the start time and the ID. kinds lists the wanted values of run.kind, or is nil if the index lacks that field.
func (q *Queue) mergedRangesReader(ctx context.Context, f Filter, index indexes.Spec, ranges []bson.D, kinds []string) candidateReader {
	return func(after listPosition, n int) (found []candidateRun, _ error) {
		for _, section := range queriesAfterPosition(after, f, kinds) {
			var rows []Row
			for _, r := range ranges {
				docs, err := q.findRuns(ctx, document.Query{
					Filter: slices.Concat(r, section.filter), Fields: rowProjection, Sort: section.sort, Hint: index.Keys, Limit: n - len(found),
				})
				if err != nil {
					return nil, err
				}
				rows = append(rows, q.decodeRows(docs)...)
			}
			slices.SortFunc(rows, func(a, b Row) int {
				return cmp.Or(cmp.Compare(b.startedAtSeconds, a.startedAtSeconds), cmp.Compare(b.ID, a.ID))
			})
			for _, r := range rows[:min(len(rows), n-len(found))] {
				found = append(found, candidateRun{r, listPosition{section.phase, r.startedAtSeconds, r.ID}})
			}
			if len(found) == n {
				break
			}
		}
		return found, nil
	}
}

// listPhaseQuery holds the filter and sort order for one section of a listing, such as the runs that have no start time.
type listPhaseQuery struct {
	phase        listPhase
	filter, sort bson.D
}

// queriesAfterPosition returns up to three queries for the runs after a position: those with the same start time, the older ones, and those
// without a start time. A single query with $or would exceed maxMergedIndexRanges.
func queriesAfterPosition(after listPosition, f Filter, kinds []string) (sections []listPhaseQuery) {
	sort := bson.D{{Key: startedAtPath, Value: -1}, {Key: "_id", Value: -1}}
	var known, unknown, earlierID bson.D
	unknownSort := sort
	if kinds != nil {
		known = rawbson.Op("run.kind", rawbson.Op("$in", kinds))
		// The filter unknown uses $not to match a missing run.kind. A comparison with null would double the number of index ranges, which
		// could then exceed maxMergedIndexRanges.
		unknown = rawbson.Op("run.kind", rawbson.Op("$not", rawbson.Op("$gte", "")))
		unknownSort = slices.Concat(rawbson.Op("run.kind", -1), sort)
	}
	if after.runID != "" {
		earlierID = rawbson.Op("_id", rawbson.Op("$lt", after.runID))
	}
	if after.phase == phaseByTime {
		from := math.Inf(-1)
		before := math.Inf(1)
		if !f.From.IsZero() {
			from = document.Seconds(f.From)
		}
		if !f.Before.IsZero() {
			before = document.Seconds(f.Before)
		}
		if after.runID != "" {
			sameStart := slices.Concat(known, rawbson.Op(startedAtPath, after.sortTime), earlierID)
			sections = append(sections, listPhaseQuery{phaseByTime, sameStart, sort[1:]})
			before = min(before, after.sortTime)
			earlierID = nil
		}
		period := bson.D{{Key: "$gte", Value: from}, {Key: "$lt", Value: before}}
		sections = append(sections, listPhaseQuery{phaseByTime, slices.Concat(known, rawbson.Op(startedAtPath, period)), sort})
	}
	if !f.filtersByStartTime() {
		noStart := slices.Concat(unknown, rawbson.Op(startedAtPath, nil), earlierID)
		sections = append(sections, listPhaseQuery{phaseMissingTime, noStart, unknownSort})
	}
	return sections
}
