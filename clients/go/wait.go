package dray

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	apiv1 "dray/api/v1"
)

// ErrDeployFailed is wrapped by Wait's error if a service will not converge.
var ErrDeployFailed = errors.New("the deployment failed")

// Wait watches a deployment until all its services have converged, across manager failures. It
// returns an error if one fails, is rolled back or is replaced, or when ctx ends. Give ctx a
// deadline: a new service that keeps crashing is restarted forever.
func (c *Client) Wait(ctx context.Context, applied *apiv1.ApplyComposeResponse) error {
	wait := waiter{client: c, applied: applied, pending: "no leader has reported"}
	for {
		err := wait.watch(ctx)
		if err == nil || (ctx.Err() == nil && err != io.EOF && !shouldRetry(err)) {
			return err
		}
		if !waitForRetry(ctx) {
			return fmt.Errorf("%s has not converged: %s: %w", applied.Project, wait.pending, ctx.Err())
		}
	}
}

type waiter struct {
	client  *Client
	applied *apiv1.ApplyComposeResponse
	pending string // what it waits for; empty when it is done
}

func (w *waiter) watch(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	responses, err := w.client.Watch(ctx, &apiv1.WatchRequest{
		Kinds:              []apiv1.WatchKind{apiv1.WatchKind_WATCH_KIND_SERVICE},
		Project:            w.applied.Project,
		WithoutEnvironment: true,
	})
	if err != nil {
		return err
	}
	services, isComplete := map[string]*apiv1.Service{}, false
	for {
		response, err := responses.Recv()
		if err != nil {
			return err
		}
		if response.IsReset {
			services, isComplete = map[string]*apiv1.Service{}, false
		}
		for _, change := range response.Changes {
			name := change.GetService().GetRecord().GetSpec().GetName()
			if services[name] = change.GetService(); change.IsDeleted {
				delete(services, name)
			}
		}
		isComplete = isComplete || response.IsComplete
		if isComplete && response.Header.GetIsObserved() && response.Header.StoreRevision >= w.applied.Revision {
			if err := w.check(ctx, services); err != nil || w.pending == "" {
				return err
			}
		}
	}
}

func (w *waiter) check(ctx context.Context, services map[string]*apiv1.Service) error {
	var pending []string
	for _, change := range w.applied.Services {
		if change.Kind == apiv1.ChangeKind_CHANGE_KIND_REMOVED || change.Kind == apiv1.ChangeKind_CHANGE_KIND_KEPT {
			continue
		}
		service := services[change.Service]
		if failure := describeFailure(service, change.Revision); failure != "" {
			return fmt.Errorf("%w: %s %s", ErrDeployFailed, change.Service, failure)
		}
		if !service.IsConverged {
			pending = append(pending, strings.Join(append([]string{change.Service}, service.Problems...), ": "))
		} else if service.Record.Revision > change.Revision {
			if err := w.checkNotReplaced(ctx, change); err != nil {
				return err
			}
		}
	}
	w.pending = strings.Join(pending, "; ")
	return nil
}

// checkNotReplaced accepts a later revision that keeps the tasks, as scaling does.
func (w *waiter) checkNotReplaced(ctx context.Context, change *apiv1.ServiceChange) error {
	diff, err := w.client.DiffRevisions(ctx, &apiv1.DiffRevisionsRequest{
		Project: w.applied.Project, Service: change.Service, FromRevision: &change.Revision,
	})
	for _, field := range diff.GetChanges() {
		if field.ReplacesTasks {
			return fmt.Errorf("%w: %s was replaced by revision %d", ErrDeployFailed, change.Service, diff.ToRevision)
		}
	}
	return err
}

func describeFailure(service *apiv1.Service, revision int64) string {
	if service == nil || service.Record.GetRevision() < revision {
		return "was removed"
	}
	if rollout := service.Rollout; rollout.GetToRevision() >= revision && service.Desired > 0 {
		switch rollout.GetState() {
		case apiv1.RolloutState_ROLLOUT_STATE_ROLLING_BACK, apiv1.RolloutState_ROLLOUT_STATE_ROLLED_BACK:
			return "is rolled back: " + rollout.Message
		case apiv1.RolloutState_ROLLOUT_STATE_PAUSED:
			return "is paused: " + rollout.Message
		}
	}
	if service.Failed > 0 && !service.IsConverged {
		return "has failed: " + strings.Join(service.Problems, "; ")
	}
	return ""
}
